"""The API models of EleutherAI's lm-evaluation-harness."""

from lm_eval.api.instance import Instance
from lm_eval.models.openai_completions import LocalChatCompletion, LocalCompletionsAPI

from tests.clients.scenarios import Check, drive


class ByteCompletions(LocalCompletionsAPI):
    """Uses bytes as tokens, because the usual tokenizers have to be downloaded."""

    def tok_encode(self, string, **_):
        return list(string.encode())


async def run(check: Check) -> object:
    options = {"model": check.model, "tokenizer_backend": None, "max_retries": 1}
    if check.api == "chat":
        model = LocalChatCompletion(base_url=f"{check.url}/v1/chat/completions", **options)
        prompt = model.apply_chat_template([{"role": "user", "content": check.prompt}])
    else:
        model, prompt = ByteCompletions(base_url=f"{check.url}/v1/completions", **options), check.prompt
    if check.scenario == "loglikelihood":
        model.tokenizer, model.tokenized_requests = "bytes", True
        return model.loglikelihood([Instance("loglikelihood", {}, (prompt, " A"), 0)])
    return model.generate_until([Instance("generate_until", {}, (prompt, {"until": ["\n\n", "Question:"]}), 0)])[0]


drive(run)
