"""Python handlers of the ``/v1`` API, which validates strictly and returns RFC 9457 errors."""
