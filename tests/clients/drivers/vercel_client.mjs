// Vercel's AI SDK. Takes the checks on stdin, and the test image as its argument.
import { json } from "node:stream/consumers";
import { createAnthropic } from "@ai-sdk/anthropic";
import { createOpenAI } from "@ai-sdk/openai";
import { Output, generateText, stepCountIs, streamText, tool } from "ai";
import { z } from "zod";

const png = process.argv[2];
const tools = {
  forecast: tool({ inputSchema: z.object({ city: z.string() }), execute: ({ city }) => `rain in ${city}` }),
  clock: tool({ inputSchema: z.object({}), execute: () => "half past nine" }),
  screenshot: tool({
    inputSchema: z.object({}),
    execute: () => png,
    toModelOutput: () => ({ type: "content", value: [{ type: "image-data", data: png, mediaType: "image/png" }] }),
  }),
};

async function run({ url, api, model, scenario, stream }) {
  const provider = (api === "messages" ? createAnthropic : createOpenAI)({ baseURL: `${url}/v1` });
  const content = [{ type: "text", text: `Task <${scenario}>${stream ? ", streamed" : ""}` }];
  if (scenario === "images") content.push({ type: "image", image: png, mediaType: "image/png" });
  const errors = [];
  const result = await (stream ? streamText : generateText)({
    model: provider[api](model),
    system: "Be brief.",
    messages: [{ role: "user", content }],
    tools: scenario.includes("tool") ? tools : undefined,
    output: scenario === "structured" ? Output.object({ schema: z.object({ stars: z.int().min(1).max(5) }) }) : undefined,
    providerOptions: { anthropic: { structuredOutputMode: "outputFormat" } },
    stopWhen: stepCountIs(2),
    maxRetries: 0,
    onError: ({ error }) => errors.push(error),
  });
  if (stream) await result.consumeStream();
  if (errors.length) throw errors[0];
  return scenario === "structured" ? `stars=${(await result.output).stars}` : await result.text;
}

for (const check of await json(process.stdin)) {
  console.log(JSON.stringify({ output: await run(check).catch((error) => error.message ?? JSON.stringify(error)) }));
}
