// The live picture of a mesh. GET /events sends sections as JSON (see observe/picture.py): first all, then those that
// changed. `state` holds the newest of each; one animation frame later the page is brought in line with it.
// Names and values come from other nodes and users: they only ever become text, never markup.
"use strict";

const CHANNELS = ["inference", "coordination", "telemetry", "real_time"];
const KEPT_S = 180;
const narrow = matchMedia("(max-width: 640px)");
const LABELLED = 24; // with more nodes only some names are drawn
const FLOWING = 60; // with more busy links nothing moves along them
const DRAWN_LINKS = 400;

const state = { hello: null, members: [], moves: [], variables: [], changes: [], sessions: [], rounds: [], models: [], nodes: new Map(), rates: new Map() };
const history = Object.fromEntries(CHANNELS.map((name) => [name, []])); // {at, rate, rtt}, one a second
const lately = []; // {at, text, tone, whole, by}, newest first
const shown = new Set([...CHANNELS, "models"]);
let picked = null; // a node's id
let token = "";
let before = null; // what `notice` saw last

// --- who is who -------------------------------------------------------------------------------------------------

const nameOf = (id) => own(state.members.find((one) => one.node_id === id)?.name ?? (id ? id.slice(0, 8) : "nobody"));
const isHere = (member) => member.state === "alive" || member.state === "suspect";
// What is heard of a member while it works: of one that is dead, or suspected and silent, there is only what was.
const glanceOf = (member) => (member && isHere(member) && state.nodes.get(member.node_id)) || null;
const works = (member) => member.state === "alive" || Boolean(glanceOf(member));
// A node's own glance is newer than what gossip told of its load.
const loadOf = (member) => {
  const { slots, busy } = glanceOf(member) ?? (works(member) ? member : { slots: 0, busy: 0 });
  return { slots, busy: Math.min(busy, slots) }; // what waits there does not run
};

// --- what arrives -----------------------------------------------------------------------------------------------

function take(sections) {
  for (const [name, value] of Object.entries(sections)) {
    if (!name.startsWith("node:")) state[name] = value;
    else if (value === null) forget(name.slice(5));
    else takeGlance(value);
  }
  if (sections.members) state.members.sort((a, b) => natural(a.name, b.name));
  notice();
  draw();
}

function forget(id) {
  state.nodes.delete(id);
  state.rates.delete(id);
}

// Counters become rates: the difference to the glance before, by the node's own clock.
function takeGlance(glance) {
  const old = state.nodes.get(glance.node_id);
  state.nodes.set(glance.node_id, glance);
  const passed = old ? glance.at_s - old.at_s : 0;
  if (passed <= 0) return;
  const per = (now, then) => Math.max(0, (now - then) / passed);
  const channels = {};
  for (const name of CHANNELS) {
    const now = glance.channels[name], then = old.channels[name];
    if (now && then) channels[name] = { sent: per(now.sent, then.sent), bytes: per(now.bytes_sent, then.bytes_sent), dropped: per(now.dropped, then.dropped) };
  }
  const known = new Map(old.links.map((link) => [link[0] + link[1], link]));
  const links = glance.links.map(([peer, channel, messages, size, rtt]) => {
    const then = known.get(peer + channel);
    return { peer, channel, rtt, messages: then ? per(messages, then[2]) : 0, bytes: then ? per(size, then[3]) : 0 };
  });
  state.rates.set(glance.node_id, { channels, links, cpu: per(glance.cpu_s, old.cpu_s) });
}

// The mesh's leader: what most of the nodes that answer name, in the highest term.
function agreement() {
  const glances = [...state.nodes.values()].filter((one) => {
    const member = state.members.find((each) => each.node_id === one.node_id);
    return member && isHere(member) && one.term;
  });
  const term = Math.max(0, ...glances.map((one) => one.term));
  const votes = new Map();
  for (const one of glances) if (one.term === term && one.leader) votes.set(one.leader, (votes.get(one.leader) ?? 0) + 1);
  const leader = [...votes].sort((a, b) => b[1] - a[1])[0]?.[0] ?? null;
  const newest = glances.sort((a, b) => (b.commit_index ?? 0) - (a.commit_index ?? 0))[0];
  const said = (leader && state.nodes.get(leader)) || newest;
  return { term, leader, commit: newest?.commit_index ?? null, voters: said?.voters ?? [], learners: said?.learners ?? [] };
}

// What a person would want to be told; also read out by screen readers.
function notice() {
  const now = {
    moves: new Set(state.moves.map(keyOf)),
    leader: agreement().leader,
    version: Math.max(0, ...state.changes.map((one) => one.version)),
  };
  if (!before) {
    for (const change of state.changes) tellChange(change);
    for (const move of state.moves) tellMove(move);
    if (state.changes.length || state.members.length) before = now;
    return;
  }
  for (const move of state.moves) if (!before.moves.has(keyOf(move))) tellMove(move, true);
  if (now.leader !== before.leader && now.leader) tell(`${nameOf(now.leader)} leads`, "good");
  if (!now.leader) now.leader = before.leader;
  for (const change of state.changes) if (change.version > before.version) tellChange(change, true);
  before = now;
}

const keyOf = (move) => `${move.node_id} ${move.state} ${move.wall_ms}`;

function tellMove({ name, state: is, before: was, wall_ms, late }, aloud = false) {
  const what = `${own(name)} ${is === "alive" ? (was ? "is back" : "joined") : { dead: "is dead", left: "left", suspect: "is suspected" }[is]}`;
  // A node that was started anew finds what this page has told already.
  if (late && lately.find((one) => one.text.startsWith(`${own(name)} `))?.text === what) return;
  tell(what, { alive: "good", dead: "bad", suspect: "warn" }[is], wall_ms, aloud, "", late);
}

function tellChange(change, aloud = false) {
  const whole = change.what === "removed" ? "" : plain(change.value), is = `${change.name} is ${own(brief(whole))}`;
  const what = { registered: `${is}, new`, removed: `${change.name} was removed` }[change.what] ?? is;
  // What was before this page was opened is not missed.
  const gap = aloud && change.missed ? "; changes before it are missing" : "";
  // A registration carries no time: one from before this page was opened was just "before".
  tell(`${what}${change.writer ? ` (${own(change.writer)})` : ""}${gap}`, gap ? "warn" : "", change.wall_ms || (aloud ? Date.now() : 0), aloud, whole);
}

// whole: the value that `text` tells the beginning of. by: it was so at that time, and may have been before.
function tell(text, tone = "", at = Date.now(), aloud = true, whole = "", by = false) {
  lately.unshift({ at, text, tone, whole, by, id: `${at}-${lately.length}-${text}` });
  lately.sort((a, b) => b.at - a.at);
  lately.length = Math.min(lately.length, 60);
  if (aloud) say($("said"), text);
}
