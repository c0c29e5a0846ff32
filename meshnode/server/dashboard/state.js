// Live mesh status. GET /events sends JSON sections: all of them first, then only those that changed.
// Names and values from other nodes and users are untrusted: render them as text, never as markup.
"use strict";

const CHANNELS = ["inference", "coordination", "telemetry", "real_time"];

const recentEvents = []; // {at, text, tone, whole, by}, newest first
let before = null; // the previous snapshot of `detectEvents`

// --- member lookup --------------------------------------------------------------------------------------------------

const nameOf = (id) => isolate(state.members.find((one) => one.node_id === id)?.name ?? (id ? id.slice(0, 8) : "nobody"));
const isPresent = (member) => member.state === "alive" || member.state === "suspect";
// Return a member's latest status, or null if it is dead or has no current status.
const nodeStatusOf = (member) => (member && isPresent(member) && state.nodes.get(member.node_id)) || null;
const isResponsive = (member) => member.state === "alive" || Boolean(nodeStatusOf(member));
const loadOf = (member) => {
  const { slots, busy } = isResponsive(member) ? member : { slots: 0, busy: 0 };
  return { slots, busy: Math.min(busy, slots) }; // exclude queued tasks
};

// --- incoming updates -----------------------------------------------------------------------------------------------

function showLink(is) {
  set($("link"), "data-state", is);
  setText($("link-text"), is === "live" ? "live" : "connection lost, reconnecting");
}

const connect = (node) => listen(take, showLink, node);

function take(sections) {
  for (const [name, value] of Object.entries(sections)) {
    if (!name.startsWith("node:")) state[name] = value;
    else if (value === null) forget(name.slice(5));
    else applyNodeStatus(value);
  }
  if (sections.members) state.members.sort((a, b) => natural(a.name, b.name));
  // A new stream starts with every section, and does not name the reports that it lacks.
  if (sections.hello) for (const id of [...state.nodes.keys()]) if (!sections[`node:${id}`]) forget(id);
  if (sections.hello) setText($("me"), state.hello.name);
  detectEvents();
  draw();
}

function forget(id) {
  state.nodes.delete(id);
  state.rates.delete(id);
}

// Derive rates from the counter deltas since the previous status, using the node's own clock.
function applyNodeStatus(status) {
  const old = state.nodes.get(status.node_id);
  state.nodes.set(status.node_id, status);
  const passed = old ? status.at_s - old.at_s : 0;
  if (passed <= 0) return;
  const per = (now, then) => Math.max(0, (now - then) / passed);
  const channels = {};
  for (const name of CHANNELS) {
    const now = status.channels[name], then = old.channels[name];
    if (now && then) channels[name] = { sent: per(now.sent, then.sent), bytes: per(now.bytes_sent, then.bytes_sent), dropped: per(now.dropped, then.dropped) };
  }
  const known = new Map(old.links.map((link) => [link[0] + link[1], link]));
  const links = status.links.map(([peer, channel, messages, size, rtt]) => {
    const then = known.get(peer + channel);
    return { peer, channel, rtt, messages: then ? per(messages, then[2]) : 0, bytes: then ? per(size, then[3]) : 0 };
  });
  state.rates.set(status.node_id, { channels, links, cpu: per(status.cpu_s, old.cpu_s) });
}

// Summarize the Raft state. The leader is the one that most live nodes report in the highest term.
function raftSummary() {
  const statuses = [...state.nodes.values()].filter((one) => {
    const member = state.members.find((each) => each.node_id === one.node_id);
    return member && isPresent(member) && one.term;
  });
  const term = Math.max(0, ...statuses.map((one) => one.term));
  const votes = new Map();
  for (const one of statuses) if (one.term === term && one.leader) votes.set(one.leader, (votes.get(one.leader) ?? 0) + 1);
  const leader = [...votes].sort((a, b) => b[1] - a[1])[0]?.[0] ?? null;
  const newest = statuses.sort((a, b) => (b.commit_index ?? 0) - (a.commit_index ?? 0))[0];
  const reported = (leader && state.nodes.get(leader)) || newest;
  return { term, leader, commit: newest?.commit_index ?? null, voters: reported?.voters ?? [], learners: reported?.learners ?? [] };
}

// Log membership, leader and variable changes, and announce them to screen readers.
function detectEvents() {
  const now = {
    moves: new Set(state.moves.map(keyOf)),
    leader: raftSummary().leader,
    version: Math.max(0, ...state.changes.map((one) => one.version)),
  };
  if (!before) {
    for (const change of state.changes) logVariableChange(change);
    for (const move of state.moves) logMemberChange(move);
    if (state.changes.length || state.members.length) before = now;
    return;
  }
  for (const move of state.moves) if (!before.moves.has(keyOf(move))) logMemberChange(move, true);
  if (now.leader !== before.leader && now.leader) logEvent(`${nameOf(now.leader)} is the leader`, "good");
  if (!now.leader) now.leader = before.leader;
  for (const change of state.changes) if (change.version > before.version) logVariableChange(change, true);
  before = now;
}

const keyOf = (move) => `${move.node_id} ${move.state} ${move.wall_ms}`;

function logMemberChange({ name, state: is, before: was, wall_ms, late }, announce = false) {
  const what = `${isolate(name)} ${is === "alive" ? (was ? "is back" : "joined") : { dead: "is dead", left: "left", suspect: "is suspected" }[is]}`;
  // A restarted node may report an event that is already listed.
  if (late && recentEvents.find((one) => one.text.startsWith(`${isolate(name)} `))?.text === what) return;
  logEvent(what, { alive: "good", dead: "bad", suspect: "warn" }[is], wall_ms, announce, "", late);
}

function logVariableChange(change, announce = false) {
  const whole = change.what === "removed" ? "" : plain(change.value), is = `${change.name} is ${isolate(truncate(whole))}`;
  const what = { registered: `${is} (new)`, removed: `${change.name} was removed` }[change.what] ?? is;
  // Changes from before the page was opened do not count as missed.
  const gap = announce && change.missed ? "; some earlier changes are missing" : "";
  // Registrations have no timestamp; those from before the page was opened are shown as "earlier".
  logEvent(`${what}${change.writer ? ` (${isolate(change.writer)})` : ""}${gap}`, gap ? "warn" : "", change.wall_ms || (announce ? Date.now() : 0), announce, whole);
}

// whole: the full value that `text` truncates. by: the event happened at or before `at`.
function logEvent(text, tone = "", at = Date.now(), announce = true, whole = "", by = false) {
  recentEvents.unshift({ at, text, tone, whole, by, id: `${at}-${recentEvents.length}-${text}` });
  recentEvents.sort((a, b) => b.at - a.at);
  recentEvents.length = Math.min(recentEvents.length, 60);
  if (announce) setText($("said"), text);
}
