"""The public import path of ``Producer``, which ``publish(producer=...)`` takes."""

from fencepost.publish import NewEvent, Producer, Published

__all__ = ["NewEvent", "Producer", "Published"]
