"""The benchmark of the parsers covers every endpoint that takes a body."""

from msgspec import inspect

from bench.parsers import bodies
from sprawl.edge.endpoints import ENDPOINTS

WITH_BODY = [one for one in ENDPOINTS if one.request is not None]


def test_every_endpoint_with_a_body_has_cases():
    names = {case.name.partition("/")[0] for case in bodies.cases()}
    assert names == {one.name for one in WITH_BODY} >= bodies.EXAMPLES.keys()


def test_each_example_has_the_required_fields():
    """Without them, a case would be rejected before its large field is processed."""
    for endpoint in WITH_BODY:
        schema = bodies.schema_of(endpoint)
        if isinstance(schema, inspect.StructType | inspect.TypedDictType):
            required = {field.encode_name for field in schema.fields if field.required}
            assert required <= bodies.EXAMPLES.get(endpoint.name, {}).keys(), endpoint.name
