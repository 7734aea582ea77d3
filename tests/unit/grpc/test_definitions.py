"""The generated protobuf classes match their .proto files."""

import re
from pathlib import Path

import pytest
from google.protobuf.descriptor import Descriptor, FieldDescriptor

from dledger.grpc import definitions_pb2 as pb
from dledger.grpc import health_pb2, reflection_pb2

FOLDER = Path(pb.__file__).parent
_FIELD = re.compile(r"(?:(optional|repeated) )?(map<string, string>|\w+) (\w+) = (\d+);", re.ASCII)
_SCALARS = {
    FieldDescriptor.TYPE_INT32: "int32",
    FieldDescriptor.TYPE_INT64: "int64",
    FieldDescriptor.TYPE_FLOAT: "float",
    FieldDescriptor.TYPE_BOOL: "bool",
    FieldDescriptor.TYPE_STRING: "string",
    FieldDescriptor.TYPE_BYTES: "bytes",
}


def written(name: str) -> dict[str, list[tuple[str, str, str, int]]]:
    """Parse a .proto file into (label, type, name, number) fields per message."""
    messages: dict[str, list[tuple[str, str, str, int]]] = {}
    text = (FOLDER / name).read_text()
    for block in re.findall(r"^message (\w+) \{\n(.*?)^\}", text, re.M | re.S):
        name, fields = block
        messages[name] = [
            (label, kind, field, int(number))
            for label, kind, field, number in _FIELD.findall(fields)
        ]
    return messages


def generated(message: Descriptor) -> list[tuple[str, str, str, int]]:
    fields = []
    for field in message.fields:
        named = field.message_type or field.enum_type
        kind = named.name if named else _SCALARS[field.type]
        label = "repeated" if field.is_repeated else ""
        if kind.endswith("Entry") and field.message_type.GetOptions().map_entry:
            label, kind = "", "map<string, string>"
        oneof = field.containing_oneof
        if oneof is not None and oneof.name == f"_{field.name}":
            label = "optional"
        fields.append((label, kind, field.name, field.number))
    return fields


@pytest.mark.parametrize(("module", "count"), [(pb, 60), (health_pb2, 2), (reflection_pb2, 8)])
def test_generated_classes_are_current(module, count) -> None:
    """Run `make definitions` after changing a .proto file."""
    file = module.DESCRIPTOR
    classes = {name: generated(message) for name, message in file.message_types_by_name.items()}
    found = written(Path(file.name).name)
    found = {name: sorted(fields, key=lambda f: f[3]) for name, fields in found.items()}
    assert len(found) >= count
    assert classes == found


def test_proto_package_differs_from_the_official_one() -> None:
    """The official name would clash with an official client in the broker's process."""
    assert pb.DESCRIPTOR.package == "dledger.grpc"
    assert pb.DESCRIPTOR.name == "dledger/grpc/definitions.proto"
