"""End-to-end encryption options for the commands that publish and print messages."""

from collections.abc import Callable
from functools import partial, wraps
from typing import Any, Final

import click

from sprawl.cli.ctl.common import exits, output
from sprawl.cli.ctl.common.packages import require_cryptography
from sprawl.client import Message
from sprawl.client.encryption import Encryption
from sprawl.client.message import ENVELOPE_MAGIC
from sprawl.errors import DecryptionFailed

_encrypt_to: Final = partial(
    click.option,
    "--encrypt-to",
    multiple=True,
    metavar="FILE",
    help="Encrypt payloads to the public keys in FILE; repeatable.",
)
_decrypt_with: Final = click.option(
    "--decrypt-with",
    multiple=True,
    metavar="FILE",
    help="Decrypt payloads with the private keys in FILE; repeatable.",
)


def encrypt_option(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--encrypt-to``, passed to the command as ``encryption``."""
    return _encrypt_to(
        "encryption",
        callback=lambda _context, _option, files: (
            _create_encryption(recipients=files) if files else None
        ),
    )(command)


def decrypt_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--decrypt-with`` and ``--allow-plaintext``, passed to the command as ``encryption``."""

    @_decrypt_with
    @click.option(
        "--allow-plaintext", is_flag=True, help="With --decrypt-with, accept unencrypted messages."
    )
    @wraps(command)
    def with_keys(*, decrypt_with: tuple[str, ...], allow_plaintext: bool, **options: Any) -> None:
        encryption = None
        if decrypt_with:
            encryption = _create_encryption(
                private_keys=decrypt_with, allow_plaintext=allow_plaintext
            )
        command(encryption=encryption, **options)

    return with_keys


def encrypt_and_decrypt_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--encrypt-to`` and ``--decrypt-with``, passed to the command as ``encryption``."""

    @_encrypt_to()
    @_decrypt_with
    @wraps(command)
    def with_keys(
        *, encrypt_to: tuple[str, ...], decrypt_with: tuple[str, ...], **options: Any
    ) -> None:
        if bool(encrypt_to) != bool(decrypt_with):
            raise click.UsageError("give both --encrypt-to and --decrypt-with, or neither")
        encryption = None
        if encrypt_to:
            encryption = _create_encryption(recipients=encrypt_to, private_keys=decrypt_with)
        command(encryption=encryption, **options)

    return with_keys


class MessageDecoder:
    """Decrypts messages for printing, and reports failures on standard error.

    Without keys, an encrypted message is returned as stored, unless ``requires_key`` is set.

    Attributes:
        status: The command's exit status so far.
    """

    def __init__(self, encryption: Encryption | None, *, requires_key: bool = False) -> None:
        self.status: int = exits.OK
        self._encryption = encryption
        self._requires_key = requires_key
        self._has_warned = False

    def decode[MessageT: Message](self, message: MessageT) -> MessageT | DecryptionFailed:
        """Return the message to print, or the error that was reported instead."""
        try:
            if self._encryption is not None:
                return self._encryption.decrypt_message(message)
            if message.data.startswith(ENVELOPE_MAGIC) and not self._has_warned:
                advice = f"message {message.id} is encrypted; use --decrypt-with FILE to read it"
                if self._requires_key:
                    raise DecryptionFailed(advice)
                self._has_warned = True
                output.print_stderr(f"sprawlctl: {advice}")
        except DecryptionFailed as error:
            output.print_stderr(f"sprawlctl: {error.detail}")
            self.status = exits.FAILED
            return error
        return message


def _create_encryption(**keys: Any) -> Encryption:
    require_cryptography()
    return Encryption(**keys)
