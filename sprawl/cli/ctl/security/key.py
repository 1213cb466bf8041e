"""``sprawlctl key``: create, rotate and inspect end-to-end encryption keys.

These commands work on local files and never discard a private key.
"""

import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import output_option
from sprawl.cli.ctl.common.packages import require_cryptography
from sprawl.system import portable
from sprawl.system.atomic_files import write_atomically
from sprawl.util.text import clean_path


@click.group()
def key() -> None:
    """Manage end-to-end encryption keys."""


@key.command()
@click.argument("name")
@output_option
def generate(name: str, output: str) -> None:
    """Write a new private key to NAME.key and its public key to NAME.pub."""
    require_cryptography()
    with _locked_paths(name) as (private, public):
        for path in (private, public):
            if os.path.lexists(path):
                raise click.ClickException(
                    f"{path} already exists; choose another name or use `sprawlctl key rotate`"
                )
        row = _add_key(private, public, b"")
    out.record(row, output)


@key.command()
@click.argument("name")
@output_option
def rotate(name: str, output: str) -> None:
    """Add a new private key to NAME.key and replace NAME.pub.

    Previous private keys are kept, so stored messages stay readable. Deploy NAME.key to consumers
    before you deploy NAME.pub to publishers.
    """
    require_cryptography()
    from sprawl.client.keys import load_private_keys, load_public_keys, to_pem

    with _locked_paths(name) as (private, public):
        previous = load_private_keys(private)
        own = [item.public_key() for item in previous]
        if public.exists() and any(item not in own for item in load_public_keys(public)):
            raise click.ClickException(
                f"{public} contains a key that is not in {private}; move it to another file first"
            )
        row = _add_key(private, public, b"".join(map(to_pem, previous)))
    out.record(row, output)


@key.command()
@click.argument("file")
@output_option
def show(file: str, output: str) -> None:
    """List the ids of the keys in FILE."""
    require_cryptography()
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

    from sprawl.client.keys import key_id, load_keys

    rows = [
        {"id": key_id(item).hex(), "type": "public"}
        if isinstance(item, X25519PublicKey)
        else {"id": key_id(item.public_key()).hex(), "type": "private"}
        for item in load_keys(file)
    ]
    out.rows(rows, output)


@contextmanager
def _locked_paths(name: str) -> Iterator[tuple[Path, Path]]:
    """Yield the private and public key paths while excluding concurrent changes to them."""
    stem = clean_path(name).removesuffix(".key").removesuffix(".pub")
    if not stem or stem.endswith("/"):
        raise click.UsageError("NAME must end in a file name, such as billing or keys/billing")
    private = Path(f"{stem}.key")
    try:
        private.parent.mkdir(parents=True, exist_ok=True)
        with _open_directory(private.resolve().parent) as directory:
            fcntl.flock(directory, fcntl.LOCK_EX)
            yield private, Path(f"{stem}.pub")
    except OSError as error:
        raise click.ClickException(f"cannot write the keys for {stem}: {error}") from error


@contextmanager
def _open_directory(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _add_key(private: Path, public: Path, previous_pem: bytes) -> out.Row:
    """Generate a key. Its private half is durable before its public half can be used."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

    from sprawl.client.keys import key_id, to_pem

    new = X25519PrivateKey.generate()
    _replace_file(private.resolve(), to_pem(new) + previous_pem, 0o600)
    _replace_file(public.resolve(), to_pem(new.public_key()), 0o644)
    return {"id": key_id(new.public_key()).hex(), "private": str(private), "public": str(public)}


def _replace_file(path: Path, data: bytes, mode: int) -> None:
    """Write a file atomically. An existing file keeps its owner and permissions."""
    mode = stat.S_IMODE(path.stat().st_mode) if path.exists() else mode
    write_atomically(path, data, mode=mode, is_shared=True, keeps_owner=True)
    with _open_directory(path.parent) as directory:
        portable.fsync(directory)
