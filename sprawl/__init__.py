"""Sprawl: a publish/subscribe node over plain HTTP whose hot paths are compiled."""

__version__: str


def __getattr__(name: str) -> str:
    # Loaded lazily: reading the package metadata would take a third of the node's startup time.
    if name != "__version__":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from importlib.metadata import PackageNotFoundError, version

    try:
        globals()[name] = version("sprawl-node")
    except PackageNotFoundError:
        globals()[name] = version("sprawl-client")
    return str(globals()[name])
