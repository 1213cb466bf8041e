"""The web console: ES modules in ``static`` that run without a build step and use the public API."""
