"""The response of ``/v1/topic-diagnoses``."""

from typing import TypedDict

from sprawl.edge.schemas.diagnosis import Diagnosis


class TopicDiagnosis(Diagnosis):
    """Why one topic keeps finished messages."""

    topic: str


class TopicDiagnosisPage(TypedDict):
    """Warnings by topic. A page can be empty although another follows.

    `complete` is false if a node did not respond.
    """

    diagnoses: list[TopicDiagnosis]
    next_page_token: str | None
    complete: bool
