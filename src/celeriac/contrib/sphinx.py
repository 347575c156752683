"""A Sphinx extension that documents tasks: add ``"celeriac.contrib.sphinx"`` to ``extensions``.

``automodule`` then includes tasks, ``autotask`` documents a single one, and the role ``:task:`` links to one. The Sphinx
setting ``celery_task_prefix`` is the text before a task's name, by default ``(task)``.
"""

# pyright: reportMissingImports=false, reportMissingModuleSource=false

from __future__ import annotations

from types import MethodType
from typing import Any

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.domains import ObjType
from sphinx.domains.python import PyFunction, PythonDomain, PyXRefRole
from sphinx.ext.autodoc import FunctionDocumenter
from sphinx.util.inspect import signature, stringify_signature

from celeriac.app.task import TaskBase

__all__ = ["setup"]


class TaskDirective(PyFunction):  # type: ignore[misc]
    """The directive ``py:task``."""

    def get_signature_prefix(self, sig: str) -> list[Any]:
        """Return the text before the task's name."""
        return [nodes.Text(f"{self.env.config.celery_task_prefix} "), *super().get_signature_prefix(sig)]


class TaskDocumenter(FunctionDocumenter):  # type: ignore[misc]
    """Documents a task with the parameters and the docstring of its function."""

    objtype = "task"
    priority = 20  # above that of module attributes
    object: Any

    @classmethod
    def can_document_member(cls, member: Any, *_: Any) -> bool:
        """Return whether `member` is a task."""
        return isinstance(member, TaskBase)

    def import_object(self, raiseerror: bool = False) -> bool:
        """Import the task, and document its function in its place."""
        is_imported: bool = super().import_object(raiseerror)
        if is_imported and isinstance(self.object, TaskBase):
            self.object = self.object.run
        return is_imported

    def format_args(self, **kwargs: Any) -> str:
        """Return the parameters that a caller passes, without the ``self`` of a bound task."""
        if not isinstance(self.object, MethodType):
            return str(super().format_args(**kwargs))
        if self.config.autodoc_typehints in {"none", "description"}:
            kwargs.setdefault("show_annotation", False)
        return str(stringify_signature(signature(self.object), **kwargs))


def _keep_task(_app: Sphinx, _what: str, name: str, member: Any, _skip: bool, options: Any) -> bool | None:
    """Include a documented task. Autodoc would skip it as undocumented, because its class has the same docstring."""
    is_excluded = name.startswith("_") or name in (options.get("exclude-members") or ())
    return False if isinstance(member, TaskBase) and member.__doc__ and not is_excluded else None


def _use_documenter_classes(_app: Sphinx, config: Any) -> None:
    if "autodoc_use_legacy_class_based" in config:  # from Sphinx 9 on, `automodule` ignores them otherwise
        config.autodoc_use_legacy_class_based = True


def setup(app: Sphinx) -> dict[str, Any]:
    """Register the extension. Sphinx calls this."""
    app.setup_extension("sphinx.ext.autodoc")
    app.connect("config-inited", _use_documenter_classes, priority=100)
    app.connect("autodoc-skip-member", _keep_task)
    app.add_autodocumenter(TaskDocumenter)
    PythonDomain.object_types["task"] = ObjType("task", "task", "func", "obj")
    app.add_directive_to_domain("py", "task", TaskDirective)
    app.add_role_to_domain("py", "task", PyXRefRole(fix_parens=True))
    app.add_config_value("celery_task_prefix", "(task)", "env")
    return {"parallel_read_safe": True}
