"""Draws requests for the routes of the REST API, mostly valid ones, with names and texts that mean something else."""

from functools import cache
from urllib.parse import quote

from sheepdog_frontend_rest.application import build

from .managing import MiB

NQN = "nqn.2014-08.org.example:host"
HOSTS = ["192.0.2.1", "192.0.2.2", NQN]
TAGS = ["s1", "s2", "s3", "s4"]
AWKWARD_TAGS = [
    "s1+reconnect", "s2+reconnect", "1", "a@b", "snapshot-1", "auto-2020-01-01T00:00Z",
    "dog-vdi-export-0123456789abcdef", "backup.0123456789abcdef.x", "*", "ü",
]  # fmt: skip
WORDS = [
    "*", "?*", "[a-z]*", "--label tier=gold", "--label team=b", "-f", "http-users", "s3", "s3/bucket",
    "s3/bucket/allocator", ".", "..", "list", "remove", "#1", "%2F", "a b", "a,b=c", "a:1", "ü", NQN,
]  # fmt: skip
FORMS = ["{}+reconnect", "{}@s1", "{}@s2", "{}@1", "{}@s1+reconnect", "{}*", "{}/x", "name:{}", "{} ", "{}"]
INVALID = ["\ud800", "x\udc80\udfff", "\0", "x" * 5000, "é" * 200]  # as any name
TEXTS = [*INVALID, "\udc80", "", " ", "\n", "%", "²", "-1", "9" * 30, "@", "{}"]
LABELS = [{}, {}, {"team": "b"}, {"team": "a"}, {"tier": "gold"}, {"tier": "tin"}]
WEIGHTS = {
    "create_volume": 20, "take_snapshots": 10, "resize_volume": 4, "roll_back": 5, "clone_snapshot": 6, "set_limits": 7,
    "set_labels": 5, "delete_volume": 10, "delete_snapshot": 4, "restore_volume": 5, "attach": 4, "detach": 3,
    "set_write_back": 3, "rename_volume": 8, "schedule_snapshots": 3, "remove_schedule": 2,
}  # fmt: skip
application = cache(build)


@cache
def routes():
    """The method, the path and the description of each operation in the OpenAPI document."""
    paths = application().openapi()["paths"]
    return {its["operationId"]: (method.upper(), path, its) for path in paths for method, its in paths[path].items()}


class Requests:
    """A route without an entry here gets its parameters and its body from its schema."""

    def __init__(self, rng, prefix):
        self.rng, self.pick = rng, rng.choice
        self.plain = {
            "a": [f"{prefix}{number}" for number in (1, 2, 4)],
            "b": ["b1", "b2", "b3"],
            "operator": ["other"],
        }
        self.all_plain = [name for names in self.plain.values() for name in names]

    def name(self, who, world):
        """The operator may give a name a second meaning on purpose, so only tenants try that."""
        pick = self.pick
        if who == "operator" or self.rng.random() < 0.4:
            return pick(pick([self.plain[who], self.plain[who], self.all_plain]))
        known = [one.name for key, one in world.volumes.items() if who not in world.things[key][0]] or self.all_plain
        ids = [one.id for one in world.volumes.values()] or ["0" * 22]
        return pick([pick(forms).format(pick(known)) for forms in (FORMS, FORMS, FORMS[:2], FORMS[:2])]
                    + [pick(list(world.schedules) or WORDS)] * 2
                    + [pick(WORDS), pick(WORDS), pick(["{}", ".trash-{}"]).format(pick(ids))])  # fmt: skip

    def body(self, who, operation, name, volume):
        pick, tenant = self.pick, who != "operator"
        bodies = {
            "create_volume": lambda: {
                "name": name, "size_bytes": pick([1, 2, 3]) * MiB, "labels": pick([{}, pick(LABELS)]),
                "redundancy": pick([""] * 8 + ["1", "31"] * tenant), "object_bytes": pick([0] * 9 + [1 << 31] * tenant),
            },
            "resize_volume": lambda: {"size_bytes": pick([2, 3, 5, 8]) * MiB},
            "rename_volume": lambda: {"name": name},
            "set_labels": lambda: {"set": pick(LABELS), "remove": pick([[], ["tier"], ["team"]])},
            "set_limits": lambda: pick([{"iops": pick([0, 50, 100, 500, 5000])}, {"burst_s": pick([0.05, 3600])}]),
            "take_snapshots": lambda: {"volumes": [volume], "tag": pick(TAGS * 3 + AWKWARD_TAGS * tenant)},
            "clone_snapshot": lambda: {"name": name, "labels": pick(LABELS)},
            "schedule_snapshots": lambda: {"every": "year"} | pick([{"volumes": [name]}, {"labels": pick(LABELS[2:])}]),
            "schedule_command": lambda: {"name": "check", "command": "cluster check", "every": "year"},
            "set_trash_retention": lambda: {"seconds": pick([0, 86400, 86400, 86400])},
            "create_token": lambda: {"name": "more", "role": "client"},
        }  # fmt: skip
        schema = (
            routes()[operation][2].get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema")
        )
        if schema is None:
            return None
        body = bodies[operation]() if operation in bodies else self.value(schema, TEXTS)
        if self.rng.random() < 0.1:
            key, its = pick(list(resolved(schema)["properties"].items()))
            texts = [*INVALID[:2], "\udc80"] if key == "passphrase" else INVALID  # a valid one takes seconds
            body[key] = self.value(its, texts)
        return body

    def value(self, schema, texts):
        """Any value of that type."""
        schema = resolved(schema)
        if "properties" in schema:
            return {key: self.value(schema["properties"][key], texts) for key in schema.get("required", ())}
        return {
            "object": lambda: {self.pick(texts): self.pick(texts)},
            "array": lambda: [self.value(schema["items"], texts)],
            "boolean": lambda: self.pick([True, False]),
            "string": lambda: self.pick(texts),
        }.get(schema.get("type"), lambda: self.pick([0, MiB, -1, 1 << 70]))()

    def draw(self, who, operation, world):
        """The method, the target and the body. They are mostly about the caller's own things, so that many succeed."""
        pick, (method, path, described) = self.pick, routes()[operation]

        def some(wanted):
            keys = [key for key, thing in world.things.items() if wanted(key, thing)]
            own = [key for key in keys if who in world.things[key][0]]
            return pick((own if self.rng.random() < 0.85 else keys) or keys or ["0" * 22])

        volume = some(lambda key, thing: (thing[2] == "trash") == ("trash" in path) and isinstance(key, str))
        snapshot, base = (some(lambda key, _: isinstance(key, tuple))[0] for _ in range(2))
        if volume in world.volumes and pick([True, False]):
            volume = f"name:{world.volumes[volume].name}"
        if who != "operator" and world.cluster[2] and self.rng.random() < 0.15:
            volume = pick(pick(world.cluster[2])[:2])  # the id or name of a volume of S3
        name = self.name(who, world)
        values = {"volume": volume, "snapshot": snapshot, "base": base, "host": pick(HOSTS), "job": "free-1"}
        values |= {
            "restore_volume": pick([{}, {"name": name}]),
            "delete_volume": pick([{}, {"force": "true"}, {"force": "true"}, {"force": "true", "permanent": "true"}]),
            "roll_back": {"force": "true"},
            "attach": {"shared": "true"},
            "remove_schedule": {"kind": "snapshots", "name": pick([*world.schedules, "none"])},
            "revoke_token": {"name": "more"},
        }.get(operation, {})
        query = []
        for parameter in described.get("parameters", ()):
            key, schema = parameter["name"], parameter["schema"]
            if self.rng.random() < 0.03 or (key not in values and parameter["required"]):
                values[key] = self.value(schema, INVALID if who == "operator" and key == "name" else TEXTS)
            if key in values:
                text = quote(str(values[key]), safe="", errors="surrogatepass")
                path = path.replace(f"{{{key}}}", text)
                query += [f"{key}={text}"] * (parameter["in"] == "query")
        return method, "?".join(filter(None, [path, "&".join(query)])), self.body(who, operation, name, volume)


def resolved(schema):
    """The schema behind a reference, or the first of several."""
    if "$ref" in schema:
        return application().openapi()["components"]["schemas"][schema["$ref"].rpartition("/")[2]]
    return resolved(schema["anyOf"][0]) if "anyOf" in schema else schema
