"""Examples in topics, and a program that knows a topic only from a demo."""


def rows(count, topics):
    return [{"text": f"item{n} about topic{n % topics}", "answer": f"a{n % topics}"} for n in range(count)]


def answer(inputs, demos):
    topic = inputs["text"].split()[-1]
    return {"answer": next((one["answer"] for one in demos if one["text"].split()[-1] == topic), "?")}
