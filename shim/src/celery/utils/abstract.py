"""The types of tasks and signatures, for annotations and `isinstance`."""

from celeriac import Signature as CallableSignature
from celeriac import Task as CallableTask

__all__ = ["CallableSignature", "CallableTask"]
