"""Exact requests for ACLs and SCRAM credentials, which work with any Kafka broker."""

import hashlib

from sprawl.security.acls import AclBinding, AclOperation, PatternType, Permission, ResourceType
from tests.support.kafka.wire import error_codes

DESCRIBE_ACLS, CREATE_ACLS, DELETE_ACLS, DESCRIBE_SCRAM, ALTER_SCRAM = 29, 30, 31, 50, 51
ANY_ACL = {
    "resource_type_filter": 1,
    "pattern_type_filter": 1,
    "operation": 1,
    "permission_type": 1,
}


def binding(text):
    """Parse text such as ``allow read topic orders``. A name like ``orders*`` is a prefix."""
    permission, operation, resource_type, name = text.split(" ")
    is_prefix = name.endswith("*") and name != "*"
    return AclBinding(
        ResourceType[resource_type.upper()],
        PatternType.PREFIXED if is_prefix else PatternType.LITERAL,
        name[:-1] if is_prefix else name,
        AclOperation[operation.upper()],
        Permission[permission.upper()],
    )


def creation(user, text):
    one = binding(text)
    return {
        "resource_type": one.resource_type,
        "resource_pattern_type": one.pattern_type,
        "resource_name": one.name,
        "principal": f"User:{user}",
        "host": "*",
        "operation": one.operation,
        "permission_type": one.permission,
    }


def create_acls(wire, user, *texts):
    response = wire.call(CREATE_ACLS, 3, {"creations": [creation(user, one) for one in texts]})
    assert not error_codes(response), response


def describe_acls(wire, version=3, **wanted):
    response = wire.call(DESCRIBE_ACLS, version, ANY_ACL | wanted)
    assert not response.error_code, response
    return sorted(
        (
            one.principal,
            it.resource_name,
            it.resource_type,
            it.pattern_type,
            one.operation,
            one.permission_type,
        )
        for it in response.resources
        for one in it.acls
    )


def delete_acls(wire, **wanted):
    """Return the deleted bindings, as ``describe_acls`` would."""
    response = wire.call(DELETE_ACLS, 3, {"filters": [ANY_ACL | wanted]})
    assert not error_codes(response), response
    return sorted(
        (
            it.principal,
            it.resource_name,
            it.resource_type,
            it.pattern_type,
            it.operation,
            it.permission_type,
        )
        for it in response.filter_results[0].matching_acls
    )


def upsertion(user, password, bits=256):
    salt = b"0123456789abcdef"
    salted = hashlib.pbkdf2_hmac(f"sha{bits}", password.encode(), salt, 4096)
    return {
        "name": user,
        "mechanism": {256: 1, 512: 2}[bits],
        "iterations": 4096,
        "salt": salt,
        "salted_password": salted,
    }


def set_password(wire, user, password, bits=256):
    """Set a SCRAM-SHA-256 or SCRAM-SHA-512 credential, and return the error code."""
    request = {"upsertions": [upsertion(user, password, bits)]}
    return wire.call(ALTER_SCRAM, 0, request).results[0].error_code
