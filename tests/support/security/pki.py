"""Certificates in the shapes that common tools produce, generated with the openssl command."""

import ssl
import subprocess
from dataclasses import dataclass
from pathlib import Path

SHAPES = ("openssl", "self-signed", "cert-manager", "intermediate", "public")
"""See ``generate``. Every shape but ``public`` also allows client authentication."""

_NAMES = "subjectAltName=critical,DNS:localhost,IP:127.0.0.1"
_CA = "basicConstraints=critical,CA:TRUE\nkeyUsage=critical,digitalSignature,keyCertSign"
_LEAF = f"basicConstraints=critical,CA:FALSE\n{_NAMES}\nkeyUsage=critical,digitalSignature"
_EC = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"


@dataclass(frozen=True)
class Files:
    """A directory with ``tls.crt``, ``tls.key`` and ``ca.crt``."""

    folder: Path

    @property
    def cert(self) -> str:
        return str(self.folder / "tls.crt")

    @property
    def key(self) -> str:
        return str(self.folder / "tls.key")

    @property
    def ca(self) -> str:
        return str(self.folder / "ca.crt")

    def server_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.cert, self.key)
        return context

    def openssl(self, arguments: str) -> None:
        command = ["openssl", *arguments.split()]
        subprocess.run(command, cwd=self.folder, check=True, capture_output=True)

    def create_root(self, name: str = "ca", options: str = "") -> None:
        self.openssl(
            f"req -x509 {_EC} -keyout {name}.key -out {name}.crt -subj /CN={name} {options}"
        )

    def issue(
        self, extensions: str, name: str = "tls", issuer: str = "ca", subject: str = ""
    ) -> None:
        """Sign a certificate, keeping its key if there is one."""
        has_key = (self.folder / f"{name}.key").exists()
        key = f"-key {name}.key" if has_key else f"{_EC} -keyout {name}.key"
        (self.folder / "extensions").write_text(extensions)
        self.openssl(f"req -new {key} -subj {subject or f'/CN={name}'} -out request")
        self.openssl(
            f"x509 -req -in request -CA {issuer}.crt -CAkey {issuer}.key -CAcreateserial "
            f"-extfile extensions -out {name}.crt"
        )


def generate(shape: str, folder: Path) -> Files:
    """Write a certificate for localhost and 127.0.0.1."""
    folder.mkdir(exist_ok=True)
    files = Files(folder)
    match shape:
        case "openssl":
            # The CA has no key usage extension.
            files.create_root()
            files.issue("subjectAltName=DNS:localhost,IP:127.0.0.1")
        case "self-signed":
            files.create_root("tls", "-addext subjectAltName=DNS:localhost,IP:127.0.0.1")
            Path(files.ca).write_text(Path(files.cert).read_text())
        case "cert-manager":
            # Its defaults: a PKCS #1 RSA key, no subject and no extended key usage.
            files.create_root(options="-addext keyUsage=critical,digitalSignature,keyCertSign")
            files.openssl("genrsa -traditional -out tls.key 2048")
            files.issue(f"{_LEAF},keyEncipherment\nsubjectKeyIdentifier=none", subject="/")
        case "intermediate":
            # ca.crt has only the issuing CA, and tls.key starts with an EC PARAMETERS block.
            files.create_root("root")
            files.issue(_CA, "ca", "root")
            files.openssl("ecparam -name prime256v1 -genkey -out tls.key")
            files.issue(f"{_LEAF}\nextendedKeyUsage=serverAuth,clientAuth")
        case "public":
            # A full chain for servers only, and a trust bundle with comments.
            files.create_root(options="-addext keyUsage=critical,keyCertSign,cRLSign")
            files.issue(f"{_CA}\nextendedKeyUsage=serverAuth", "issuer")
            files.issue(f"{_LEAF}\nextendedKeyUsage=serverAuth", issuer="issuer")
            with Path(files.cert).open("a") as chain:
                chain.write("\n" + (folder / "issuer.crt").read_text())
            Path(files.ca).write_text(f"# Főtanúsítvány\n{Path(files.ca).read_text()}", "utf-8")
        case _:
            raise ValueError(shape)
    return files
