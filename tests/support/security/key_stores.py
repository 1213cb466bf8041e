"""Create key stores and trust stores with Java's keytool. Tests declare ``needs("java")``."""

import subprocess

from cryptography import x509
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.serialization import pkcs12

PASSWORD = "store-secret"


def create_java_stores(ca, cert, key, store_type):
    """Return the Java properties that trust ``ca``, and present the PEM files ``cert`` and ``key``."""
    exported, keys, trusted = (ca.folder / name for name in ("exported", "keystore", "truststore"))
    exported.write_bytes(
        pkcs12.serialize_key_and_certificates(
            b"own",
            serialization.load_pem_private_key(key.read_bytes(), None),
            x509.load_pem_x509_certificate(cert.read_bytes()),
            None,
            serialization.BestAvailableEncryption(PASSWORD.encode()),
        )
    )
    common = ["-noprompt", "-storetype", store_type, "-storepass", PASSWORD]
    for arguments in (
        ["-importcert", "-file", ca.file, "-keystore", trusted],
        ["-importkeystore", "-srckeystore", exported, "-srcstorepass", PASSWORD, "-keystore", keys],
    ):
        subprocess.run(["keytool", "-J-XX:TieredStopAtLevel=1", *arguments, *common], check=True)
    return {
        f"ssl.{store.name}.{name}": value
        for store in (keys, trusted)
        for name, value in (("location", store), ("password", PASSWORD), ("type", store_type))
    }
