import ast
import gc

from meshnode.core.python_source import parse_source


def test_a_parse_during_a_garbage_collection_does_not_fail_the_running_one():
    source = "\n".join(f"import module_{number}" for number in range(5000))
    inner = []

    def parse_deeper(depth):
        return parse_deeper(depth - 1) if depth else ast.parse("1")

    def parse_once(_phase, _info):
        if not inner:
            inner.append(parse_deeper(5))

    thresholds = gc.get_threshold()
    gc.collect(0)
    gc.set_threshold(1000)
    gc.callbacks.append(parse_once)
    try:
        tree = parse_source(source)
    finally:
        gc.callbacks.remove(parse_once)
        gc.set_threshold(*thresholds)
    assert len(tree.body) == 5000
