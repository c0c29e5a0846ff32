// A job's page: its status, spend, replay counts, files and live log. Its rows are requests and responses.
"use strict";

const LOG_POLL_MS = 1000;
const LOG_TAIL = 512 << 10; // the page shows about this many bytes from the end
const MAX_MATCHES_SHOWN = 1000;
const MAX_FILES_SHOWN = 500;

// Render terminal output as plain text: drop color codes, and let a progress bar overwrite its line.
function terminalText(output) {
  const lines = output.replace(/\x1b\[[0-?]*[ -/]*[@-~]/g, "").split("\n");
  return lines.map((line) => line.split("\r").findLast(Boolean) ?? "").join("\n");
}

class JobPage {
  constructor(run) {
    this.id = run.run_id;
    this.isInMesh = Boolean(run.settings.detached); // `submit --here` stores a job outside the mesh
    this.output = "";
    $("about").classList.add("job");
    $("rows").classList.add("requests");
    setText($("rows-title"), "Requests and responses");
    ["row", "", "last message", "cost · time · model", "response"].forEach((name, i) => setText($("row-names").children[i], name));
    $("about-program").hidden = $("about-conditions").hidden = true;
    $("files").hidden = false;
    $("log").hidden = !this.isInMesh;
    if (!this.isInMesh) return;
    Object.assign($("log-download"), { href: `/jobs/${this.id}/log.txt`, download: `${this.id}.log` });
    $("log-search").addEventListener("input", () => void this.searchLog());
    // The page of a failed job has stopped following it.
    const refresh = () => (this.status.status === "failed" ? location.reload() : void this.refresh(this.run));
    $("job-resume").addEventListener("click", () => confirmResume(this.status, refresh));
    $("job-cancel").addEventListener("click", () => confirmCancel(this.status, refresh));
    void this.followLog();
  }

  async refresh(run) {
    const [status, result] = this.isInMesh ? await Promise.all([`/detached-runs/${this.id}`, `/jobs/${this.id}`].map(fetchJson)) : [];
    drawHeading(status ? { ...run, standing: status.status } : run);
    Object.assign(this, { run, status });
    $("job-resume").hidden = !["paused", "failed"].includes(status?.status);
    $("job-cancel").hidden = !(status && isUnfinished(status));
    $("job-actions").hidden = $("job-resume").hidden && $("job-cancel").hidden;
    $("about-reason").hidden = !status?.reason || (status.status === "done" && run.warnings?.length > 0); // it would repeat them
    setText($("about-reason"), reasonWithAdvice(status ?? {}));
    const { spent_usd: spent = run.models.reduce((sum, one) => sum + (one.cost_usd ?? 0), 0), budget, unconfirmed_usd: unconfirmed } = status ?? {};
    const isUnpriced = run.models.some((one) => one.answered && one.cost_usd === null);
    const { exit_code: code, seconds: duration, replay, receipt } = result ?? run.summary;
    const from = run.summary.score_from, own = from && from !== "held-out" ? [[`score, from ${from}`, formatJobScore(run.summary.score)]] : [];
    const [score, ...otherScores] = [...own, ...reportOf(run)];
    const files = result?.files ?? [];
    drawStats($("about-figures"), [
      score ?? ["result", files.length ? `${formatNumber(files.length)} ${files.length === 1 ? "file" : "files"}` : "–"],
      [status?.spend_lacks?.length ? "spent at least" : "spent", isUnpriced && !spent ? "price unknown" : spentOf({ usd: spent ?? 0, unpriced_calls: 0, unconfirmed_usd: unconfirmed })],
      ["budget", budget ? usd(budget) : "–"],
      ...otherScores,
      bestScoreOf(run, "highest evaluation"),
      ...(receipt?.responses ? receiptFigures(receipt) : []),
      ["requests", formatNumber(run.done)],
      run.failed && ["failed", formatNumber(run.failed)],
      replay && ["replayed", `${formatNumber(replay.replayed)} of ${formatNumber(replay.recorded)}${replay.has_diverged ? ", diverged" : ""}`],
      replay?.masked && ["with another id or folder", formatNumber(replay.masked)],
      Number.isInteger(code) && ["exit code", String(code)],
      duration && ["duration", formatEta(duration)],
      result?.attempts && [`attempt ${result.attempts} on`, result.host],
      run.name && ["name", run.name],
      ["started", new Date(run.created * 1000).toLocaleString()],
      run.by && ["by", run.by],
      run.models.length && ["models", formatModelUsage(run.models)],
    ].filter(Boolean));
    const [heading, ...diff] = (replay?.difference ?? "").split("\n");
    $("difference").hidden = !heading;
    setText($("difference-note"), heading);
    setText($("difference-text"), diff.join("\n"));
    this.drawFiles(files, status);
  }

  drawFiles(files, status) {
    let note = "";
    if (!status) note = `This job ran with --here, and saved its files there. Its log: meshnode logs ${this.id}`;
    else if (!files.length) note = isUnfinished(status) ? "New and changed files appear within seconds." : "The job created or changed no files.";
    else if (files.length > MAX_FILES_SHOWN) note = `These are the first ${MAX_FILES_SHOWN}. For all: meshnode runs wait ${this.id} --out DIR`;
    setText($("files-note"), note);
    $("files-note").hidden = !note;
    setText($("files-count"), files.length ? `${bytes(files.reduce((sum, one) => sum + one.size, 0))} in total` : "");
    sync($("file-list"), files.slice(0, MAX_FILES_SHOWN), (one) => one.path, (one) => {
      const names = one.path.split("/"), href = `/jobs/${this.id}/files/${names.map(encodeURIComponent).join("/")}`;
      return make("li", {}, make("a", { href, download: names.at(-1) }, isolate(one.path)), make("span", { class: "aside" }));
    }, (item, one) => setText(item.lastChild, bytes(one.size)));
  }

  // Polls for as long as the page is open, because a paused or failed job can be resumed.
  async followLog() {
    for (let offset = -LOG_TAIL; ; ) {
      let wait = LOG_POLL_MS;
      try {
        if (!document.hidden) {
          const piece = await fetchJson(`/jobs/${this.id}/log?offset=${offset}`);
          this.appendLog(piece);
          if (piece.size - piece.next > LOG_TAIL) [offset, this.output] = [-LOG_TAIL, ""]; // skip what would scroll out
          else offset = piece.next;
          if (piece.text && piece.next < piece.size) wait = 0;
          else if (!piece.active) wait = 5 * LOG_POLL_MS;
        }
      } catch {
        setText($("log-note"), "not updating: no copy of the job is reachable");
      }
      await new Promise((wake) => setTimeout(wake, wait));
    }
  }

  // Search the whole log, of which the page shows only the end. It is fetched again only if it has grown.
  async searchLog() {
    const wanted = $("log-search").value.toLowerCase();
    $("log-found").hidden = $("log-matches").hidden = !wanted;
    $("log-text").hidden = Boolean(wanted);
    if (!wanted) return;
    if (this.whole?.size !== this.logSize || !this.whole) {
      const read = (response) => (response.ok ? response.text() : Promise.reject(new Error(response.statusText)));
      this.whole = { size: this.logSize, lines: fetch($("log-download").href).then(read).then((text) => terminalText(text).split("\n")) };
    }
    const lines = await this.whole.lines.catch(() => (this.whole = null));
    if (wanted !== $("log-search").value.toLowerCase()) return;
    const found = (lines ?? []).flatMap((line, at) => (line.toLowerCase().includes(wanted) ? [`${at + 1}: ${line}`] : []));
    const count = `${formatNumber(found.length)} matching ${found.length === 1 ? "line" : "lines"}`;
    setText($("log-found"), !lines ? "No copy of the job is reachable." : found.length > MAX_MATCHES_SHOWN ? `${count}; these are the first ${formatNumber(MAX_MATCHES_SHOWN)}` : count);
    setText($("log-matches"), found.slice(0, MAX_MATCHES_SHOWN).join("\n"));
  }

  appendLog({ text, size, active }) {
    const notes = [active && "live", !size && "no output", size > LOG_TAIL && "only its end is shown"];
    this.logSize = size;
    setText($("log-note"), notes.filter(Boolean).join(" · "));
    if (!text) return;
    const log = $("log-text"), isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 20;
    this.output = (this.output + text).slice(-LOG_TAIL);
    setText(log, terminalText(this.output));
    if (isAtEnd) log.scrollTop = log.scrollHeight;
  }
}

// Return the figures of a job in economy mode.
function receiptFigures({ responses, flex_responses: flex, input_tokens: input, cached_tokens: cached, usd: paid, usual_usd: usual }) {
  const share = (part, whole) => `${Math.round((100 * part) / (whole || 1))} %`, saved = Math.abs(usual - paid);
  return [
    [paid > usual ? "paid extra" : "saved", `${usd(saved)} (${share(saved, usual)})`],
    ["cached tokens", `${formatNumber(cached)} (${share(cached, input)})`],
    ["served by flex", share(flex, responses)],
  ];
}

// Return the cell with a request's cost, time and model.
const usageCell = (row) => [row.error ? "" : row.is_reused ? "reused" : row.cost_usd === null ? "price unknown" : row.cost_usd === undefined ? "" : usd(row.cost_usd), seconds(row.seconds), row.wanted].filter(Boolean).join(" · ");

const isObject = (value) => value !== null && typeof value === "object";

// Return the text of a message's content, or the content itself if it has more than text.
const textOf = (content) => (Array.isArray(content) && content.every((part) => typeof part?.text === "string") ? content.map((part) => part.text).join("\n") : content);

// Split a chat, Responses or Anthropic request into titled parts, with one per message.
function partsOfRequest(request) {
  const field = ["messages", "input"].find((name) => Array.isArray(request?.[name]) && request[name].every((one) => isObject(one) && !Array.isArray(one)));
  if (!field) return [["Request", request]];
  const { [field]: messages, instructions, system = instructions, ...settings } = request;
  const partOf = ({ role, content, ...rest }) => [role ? `Message: ${plain(role)}` : "Message", Object.keys(rest).length ? { content: textOf(content) ?? "", ...rest } : textOf(content)];
  return [...(system ? [["Instructions", textOf(system)]] : []), ...messages.map(partOf), ["Settings", settings]];
}

// Show a request and its response in the row dialog.
function showRequest(row) {
  const { output = row.output, body, events } = isObject(row.output) ? row.output : {};
  const response = row.error ? ["Error", row.error.said] : ["Response", output], raw = body ?? events;
  const figures = [["time", seconds(row.seconds)], ["finished", new Date(row.at * 1000).toLocaleString()], ["usage", formatModelUsage(row.models)]];
  showRow(`Request ${row.index}`, figures, [response, ...partsOfRequest(row.input), ...(raw ? [["Response as sent", pretty(readable(raw))]] : [])]);
}
