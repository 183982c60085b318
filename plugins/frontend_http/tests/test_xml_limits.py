"""A large XML document takes many turns of the event loop, and one beyond the limits is refused early."""

import anyio
import pytest

from sheepdog_frontend_http import xmltext
from sheepdog_frontend_http.s3_errors import S3Error


def test_steps():
    """Other tasks run while the largest real document is parsed and written, and it survives the round trip."""
    parts = [("Part", [("PartNumber", str(number)), ("ETag", '"\u00fc&"' * 8)]) for number in range(10_000)]
    turns = []

    async def other():
        while True:
            turns.append(await anyio.sleep(0))

    async def main():
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(other)
            root = await xmltext.parse_in_steps(await xmltext.document_in_steps("Done", parts), "Done")
            tasks.cancel_scope.cancel()
        return root

    assert xmltext.children(anyio.run(main)) == parts
    assert len(turns) > 100


@pytest.mark.parametrize(
    ("inside", "words"),
    [(b"<a/>" * 100_000, "elements"), (b"<a %s/>" % b" ".join(b"a%d=''" % n for n in range(50_000)), "a tag")],
    ids=["elements", "attributes"],
)
def test_limits(inside, words):
    """The error names the limit."""
    with pytest.raises(S3Error, match=words):
        xmltext.parse(b"<Delete>%s</Delete>" % inside, "Delete")
