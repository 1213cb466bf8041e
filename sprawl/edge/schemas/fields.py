"""Field types shared by the request and response schemas."""

from typing import Annotated, Any

from msgspec import Meta

from sprawl.limits import TOPIC_BYTES_MAX

Count = Annotated[int, Meta(ge=0)]
Seconds = Annotated[float, Meta(ge=0)]
Time = Annotated[str, Meta(extra_json_schema={"format": "date-time"})]
Binary = Annotated[str, Meta(extra_json_schema={"format": "binary"})]
JsonObject = dict[str, Any]
TopicName = Annotated[
    str,
    Meta(
        pattern=r"^[A-Za-z0-9_~-]+(\.[A-Za-z0-9_~-]+)*$", min_length=1, max_length=TOPIC_BYTES_MAX
    ),
]
