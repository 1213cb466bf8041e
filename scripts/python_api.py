"""Read the signatures and docstrings of the Python client from its source, with griffe."""

import re
import textwrap
from collections.abc import Iterable, Iterator
from functools import cache
from importlib import import_module

import griffe
from api_pages import WIDTH, Entry, Field, wrap_signature
from generated_files import ROOT

# The members that only other modules of the package use. All others without an underscore appear.
INTERNAL = {
    "App": "broker subscription_of test_broker",
    "Call": "decode_result repetition to_handle",
    "Client": "addresses",
    "Encryption": "check_consumer decrypt_message encryptor",
    "LeasedMessage": "lease leased loop",
    "Producer": "add_last begin flush_at_exit refuse release_loop reset_after_fork",
    "Reader": "fill release_loop reset_after_fork taken",
    "RunningJob": "counted_attempt step_run",
    "StoredJob": "record_attempt to_status",
    "Subscription": "ack_and_fetch open_with outage_retry release_loop revocation_count",
    "Subscriptions": "check_patch preferring_history with_retry",
    "Task": "describe_failure is_final_failure is_last_attempt max_retry_delay_s retry_delay_s",
}
# Of all other classes, an application gets its instances from a method.
CONSTRUCTED = {"App", "Client", "Cluster", "Encryption", "Node", "RetryAfter", "TaskHarness"}
# Aliases that are shown as their value. This one has the name of a public class.
INLINED = {"sprawl.client.ack_batcher.Effect"}
_RECORD_BASES = re.compile(r"\b(Struct|TypedDict|NamedTuple)\b")
_NAME = re.compile(r"[A-Za-z_][\w.]*")

type Definition = griffe.Object


@cache
def _module(name: str) -> griffe.Module | None:
    stem = ROOT / name.replace(".", "/")
    for path in (stem.with_suffix(".py"), stem / "__init__.py"):
        if path.exists():
            return griffe.visit(name, path, path.read_text(encoding="utf-8"))
    return None


def find(path: str) -> Definition | None:
    """Return the definition of a dotted name in ``sprawl``, following imports."""
    if not path.startswith("sprawl"):
        return None
    if (module := _module(path)) is not None:
        return module
    parent, _, name = path.rpartition(".")
    member = owner.members.get(name) if (owner := find(parent)) is not None else None
    return find(member.target_path) if member is not None and member.is_alias else member


def _find_in(scope: Definition, name: str) -> Definition | None:
    return find(f"{scope.module.path}.{name}")


def _lineage(owner: griffe.Class) -> list[griffe.Class]:
    """Return a class and its bases in ``sprawl``, in the order in which to list their members."""
    bases = (_find_in(owner, str(base).partition("[")[0]) for base in owner.bases)
    found = [owner, *(one for base in bases if base is not None for one in _lineage(base))]
    return list({one.path: one for one in found}.values())


class Describer:
    """Describes definitions, and collects the types that their annotations name."""

    def __init__(self) -> None:
        self._described: set[str] = set()
        self._named: dict[str, Definition] = {}

    def describe(self, paths: Iterable[str]) -> list[Entry]:
        """Describe the definitions with these dotted names."""
        entries = []
        for path in paths:
            if (definition := find(path)) is None:
                raise SystemExit(f"{path} does not exist; update scripts/client_reference.py")
            entries.append(entry := self._entry(definition))
            if definition.parent is not None and definition.parent.is_module:
                summary, separator, rest = entry.text.partition("\n\n")
                entry.text = f"{summary}\nIt is in `{path.rpartition('.')[0]}`.{separator}{rest}"
        return entries

    def describe_remaining_types(self) -> list[Entry]:
        """Describe the records and aliases that earlier entries name, and that have no entry yet."""
        entries = []
        while paths := self._named.keys() - self._described:
            entries += [self._entry(self._named[path]) for path in sorted(paths)]
        return sorted(entries, key=lambda entry: entry.name)

    def _entry(self, definition: Definition) -> Entry:
        self._described.add(definition.path)
        match definition:
            case griffe.Module():
                return Entry("", "", _parse_docstring(definition)[0])
            case griffe.Class():
                return self._class(definition)
            case griffe.Function():
                return self._function(definition.name, definition)
        value = self._type(definition, definition.value).replace("'", '"')
        signature = textwrap.fill(
            f"type {definition.name} = {value}", WIDTH, subsequent_indent="    "
        )
        return Entry(definition.name, signature, _parse_docstring(definition)[0])

    def _class(self, owner: griffe.Class) -> Entry:
        is_error = any(re.search("Error|Exception", _bases(one)) for one in _lineage(owner))
        lineage = [owner] if is_error else _lineage(owner)
        meanings = {k: v for one in reversed(lineage) for k, v in _parse_docstring(one)[1].items()}
        is_record = _is_record(owner)
        entry = Entry(owner.name, "", _parse_docstring(owner)[0])
        if is_error:
            entry.signature = f"class {owner.name}({', '.join(map(str, owner.bases))})"
        seen = {name for one in lineage for name in INTERNAL.get(one.name, "").split()}
        if base := next((one for one in lineage[1:] if one.path in self._described), None):
            entry.text += f"\n\nIt also has the members of `{base.name}`."
            lineage = lineage[: lineage.index(base)]
        for member in (member for one in lineage for member in one.members.values()):
            name = member.name
            if name == "__init__" and owner.name in CONSTRUCTED and name not in seen:
                entry.signature = wrap_signature(
                    f"class {owner.name}", self._parameters(member), ""
                )
            elif name in seen or name.startswith("_"):
                continue
            elif member.is_function:
                entry.methods.append(self._function(f"{owner.name}.{name}", member))
            elif is_record or name in meanings or "property" in member.labels:
                text = meanings.get(name) or _parse_docstring(member)[0]
                kind = self._type(member, member.annotation or "")
                entry.fields.append(Field(name, kind, " ".join(text.split())))
            seen.add(name)
        return entry

    def _function(self, title: str, function: griffe.Function) -> Entry:
        signature = "\n".join(
            wrap_signature(
                f"{'async ' * ('async' in one.labels)}def {one.name}",
                self._parameters(one),
                f" -> {self._type(one, one.returns)}",
            )
            for one in function.overloads or [function]
        )
        prefix = "@classmethod\n" * ("classmethod" in function.labels)
        return Entry(title, prefix + signature, _parse_docstring(function)[0])

    def _parameters(self, function: griffe.Function) -> list[str]:
        kinds, found = griffe.ParameterKind, []
        for one in function.parameters:
            if one.name in {"self", "cls"}:
                continue
            stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}.get(one.kind, "")
            if one.kind is kinds.keyword_only and not any(text[0] == "*" for text in found):
                found.append("*")
            text = f"{stars}{one.name}: {self._type(function, one.annotation)}"
            has_default = one.default is not None and not stars
            found.append(
                f"{text} = {_default(function, str(one.default))}" if has_default else text
            )
        return found

    def _type(self, scope: Definition, annotation: object) -> str:
        """Return an annotation without the modules of its names."""

        def shorten(match: re.Match[str]) -> str:
            definition = _find_in(scope, match[0])
            if definition is None or definition.is_module:
                return match[0]
            if definition.path in INLINED:
                return str(definition.value)
            if not definition.is_class or _is_record(definition):
                self._named[definition.path] = definition
            return definition.name

        return _NAME.sub(shorten, re.sub(r"^Final(?:\[(.*)\])?$", r"\1", str(annotation)))


def _is_record(owner: griffe.Class) -> bool:
    """Return whether all attributes of a class are public, as they are in a result or in options."""
    return any(_RECORD_BASES.search(_bases(one)) for one in _lineage(owner))


def _bases(owner: griffe.Class) -> str:
    return " ".join(map(str, owner.bases))


def _default(function: griffe.Function, text: str) -> str:
    """Replace the name of a constant with its value."""
    if _NAME.fullmatch(text) and (constant := _find_in(function, text)) is not None:
        return repr(getattr(import_module(constant.module.path), constant.name))
    return text


def _parse_docstring(definition: Definition) -> tuple[str, dict[str, str]]:
    """Return a docstring as Markdown, and separately the meaning of each attribute."""
    if definition.docstring is None:
        return "", {}
    blocks, subsections, meanings = [], "", {}
    for section in definition.docstring.parse(
        "google", warnings=False, returns_multiple_items=False, returns_named_value=False
    ):
        match section.kind.value:
            case "text":
                text, separator, rest = section.value.partition("\n## ")
                blocks.append(text.strip())
                subsections += separator + rest
            case "attributes":
                meanings = {one.name: _single_backticks(one.description) for one in section.value}
            case "parameters":
                blocks.append(_list((one.name, one.description) for one in section.value))
            case "raises":
                items = ((one.annotation, one.description) for one in section.value)
                blocks.append(f"Raises:\n\n{_list(items)}")
            case "returns" | "yields" as kind:
                blocks.append(_fill(f"{kind.title()}: {section.value[0].description}"))
            case kind:
                raise SystemExit(f"{definition.path} has the unsupported docstring section {kind}")
    return _single_backticks("\n\n".join(blocks) + subsections), meanings


def _list(items: Iterator[tuple[object, str]]) -> str:
    return "\n".join(_fill(f"- `{name}`: {text}", "  ") for name, text in items)


def _fill(text: str, indent: str = "") -> str:
    text = " ".join(_single_backticks(text).split())
    return textwrap.fill(
        text, WIDTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )


def _single_backticks(text: str) -> str:
    return re.sub(r"(?<!`)``(?!`)", "`", text)
