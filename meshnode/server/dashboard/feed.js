// The data that pages draw. Each section of `state` holds the node's latest value, and a change redraws the page:
// every page defines `drawPage`. Most sections are pushed by GET /events; see also state.js.
"use strict";

const state = {
  hello: null, members: [], moves: [], variables: [], changes: [], sessions: [], rounds: [], models: [], nodes: new Map(), rates: new Map(),
  detached: [], evaluations: [], runs: null, runSpend: new Map(), spent: [], limits: { limits: [], waiting: {} }, advice: [],
  stale: new Set(), // the sections that cannot be updated now
};

// section -> [route, milliseconds between requests]. These routes ask only a few nodes, whatever the size of the mesh.
const POLLED = {
  spent: ["/models/spent", 5000],
  limits: ["/models/limits", 5000],
  advice: ["/advice?sample", 5000],
};

let frame = 0;
function draw() {
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    drawPage();
  });
}

let source = null, reconnection = 0;

function stopListening() {
  source?.close();
  clearTimeout(reconnection);
}

// Receive GET /events, in place of any earlier stream. onLink gets "live", "opening" or "lost".
// node: the id of a node whose status is needed even in a large mesh.
function listen(onSections, onLink = () => {}, node = "") {
  stopListening();
  source = new EventSource(node ? `/events?node=${encodeURIComponent(node)}` : "/events");
  const setLink = (is) => {
    state.stale[is === "live" ? "delete" : "add"]("detached");
    onLink(is);
    draw();
  };
  source.onopen = () => setLink("live");
  source.onmessage = (event) => onSections(JSON.parse(event.data));
  source.onerror = () => {
    setLink(source.readyState === EventSource.CLOSED ? "lost" : "opening");
    // EventSource does not reconnect after an error response (too many viewers, a proxy).
    if (source.readyState !== EventSource.CLOSED) return;
    void checkSession();
    reconnection = setTimeout(() => listen(onSections, onLink, node), 3000);
  };
}

const fetchOrNull = (url) => fetch(url).then((response) => (response.ok ? response.json() : null)).catch(() => null);

// Fetch what these runs have spent on the mesh's models. A job does not store its total.
async function refreshRunSpend(runs) {
  const spend = runs.length && await fetchOrNull(`/models/spent?by=run&since=${Math.floor(runs.at(-1).created) - 3600}`);
  if (spend) state.runSpend = new Map(spend.map((one) => [one.run, one]));
  draw();
}

// Fetch a section. If that fails, the page keeps showing the last value.
async function refreshSection(name) {
  const value = await fetchOrNull(POLLED[name][0]);
  state.stale[value ? "delete" : "add"](name);
  if (value) state[name] = value;
  draw();
}

// Keep these sections current while the page is visible.
function follow(...names) {
  for (const name of names) {
    const poll = async () => {
      if (!document.hidden) await refreshSection(name);
      setTimeout(poll, POLLED[name][1]);
    };
    void poll();
  }
}
