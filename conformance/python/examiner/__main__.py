"""The guest examiner: speaks to every node as dstack's guests do. With `--faults` it also shows that each check can fail."""

import sys

import faults
from exams import EXAMS, sealing_tool
from formats import check_vectors
from guests import Guest067
from world import Failed, Node, setting

check_vectors()
nodes = [Node(*urls) for urls in zip(setting("KMS_URLS").split(","), setting("READONLY_URLS").split(","), strict=True)]
first = Guest067().boot(nodes[0])
for exam in EXAMS:
    for node in nodes:
        try:
            exam(node, first)
        except Failed as failure:
            raise AssertionError(f"{node.url} fails the exam {exam.__name__}") from failure
    print(f"guests  at {len(nodes)} nodes: {exam.__doc__}", flush=True)
sealing_tool(first)
print(f"guests  {sealing_tool.__doc__}")
if "--faults" in sys.argv:
    print(f"guests  {faults.run(nodes[0], first)}")
