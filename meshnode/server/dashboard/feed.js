// The data that pages draw. Each section of `state` holds the node's latest value, and a change redraws the page:
// every page defines `drawPage`. The sections of GET /events arrive through state.js.
"use strict";

const state = {
  hello: null, members: [], moves: [], variables: [], changes: [], sessions: [], rounds: [], models: [], nodes: new Map(), rates: new Map(),
  detached: [], runs: null, runSpend: new Map(), spent: [], limits: { limits: [], waiting: {} }, advice: [],
  stale: new Set(), // the sections whose last request failed
};

// section -> [route, milliseconds between requests]
const POLLED = {
  detached: ["/detached-runs", 2000],
  spent: ["/models/spent", 5000],
  limits: ["/models/limits", 5000],
  advice: ["/advice", 5000],
};

let frame = 0;
function draw() {
  frame ||= requestAnimationFrame(() => {
    frame = 0;
    drawPage();
  });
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
