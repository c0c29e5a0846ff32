// Credentials. For reads, a sign-in sets a read-only session cookie, so other scripts fetch as usual. Changes need the
// node's token. Browsers send a cookie to every port of a host, so the token goes into sessionStorage instead, which
// only this origin and this tab can read. Personal keys are never stored.
"use strict";

// The part of a dialog that asks for the node's token. It is hidden while this tab has the token.
function tokenPrompt(id) {
  const prompt = make("div", { class: "token-prompt" },
    make("label", {}, "Token ", make("input", { id, type: "password", autocomplete: "off" })),
    make("p", { class: "aside" }, "Changes need this node's token, which ", make("code", {}, "meshnode dashboard --token"), " prints on its host. This tab remembers it."));
  askForToken(prompt, !sessionStorage.getItem("token"));
  return prompt;
}

function askForToken(prompt, isNeeded) {
  prompt.hidden = !isNeeded;
  prompt.querySelector("input").required = isNeeded;
}

// Post a change with the token, from this tab or from the form's prompt. Returns the reply, or throws an error to show.
async function postChange(form, path, body) {
  const prompt = form.querySelector(".token-prompt");
  const token = prompt.hidden ? sessionStorage.getItem("token") : prompt.querySelector("input").value.trim();
  const request = { method: "POST", headers: { authorization: `Bearer ${token}`, "content-type": "application/json" }, body: JSON.stringify(body) };
  const isWellFormed = /^[!-~]+$/.test(token ?? "");
  const response = isWellFormed && await fetch(path, request).catch(() => null);
  if (!isWellFormed || response?.status === 401) {
    const message = prompt.hidden ? "The node has a new token, as after a restart. Enter it to continue." : "Invalid token for this node.";
    sessionStorage.removeItem("token");
    askForToken(prompt, true);
    throw new Error(message);
  }
  const reply = await response?.json().catch(() => null);
  if (!reply) throw new Error("The node is not responding.");
  if (!response.ok) throw new Error(reply.error.message);
  sessionStorage.setItem("token", token);
  return reply;
}

// Show the sign-in form if the node rejects this browser, or a sign-out button if it has a session.
async function checkSession() {
  try {
    const response = await fetch("/sign-in");
    if (response.status === 401) showSignIn();
    if (!response.ok) return;
    showSignOut((await response.json()).actor);
  } catch {
    // Each page reports an unreachable node itself.
  }
}

function showSignIn() {
  if ($("sign-in")) return;
  const field = make("input", { id: "sign-in-key", type: "password", autocomplete: "current-password", required: "" });
  const error = make("p", { id: "sign-in-error", class: "error", role: "alert" });
  const form = make("form", {},
    make("h3", { id: "sign-in-title" }, "Sign in"),
    make("label", {}, "API key or token ", field),
    make("p", { class: "aside" }, "On the node's machine, ", make("code", {}, "meshnode dashboard"), " prints a link that signs you in. Or enter a personal API key with read access, or the token that ", make("code", {}, "meshnode dashboard --token"), " prints. Only the token also allows changes."),
    error,
    make("div", { class: "buttons" }, make("button", { type: "submit" }, "Sign in")));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    setText(error, await signIn(field.value.trim()));
  });
  const dialog = make("dialog", { id: "sign-in", "aria-labelledby": "sign-in-title" }, form);
  dialog.addEventListener("close", () => dialog.showModal());
  for (const content of document.querySelectorAll("main, footer, .where, #trouble, #link, #sign-out")) content.style.display = "none";
  document.body.append(dialog);
  dialog.showModal();
}

// Start a session and reload the page. Returns the error message, if any.
async function signIn(credential, { isLink = false } = {}) {
  const invalid = "This key or token is invalid, expired or revoked.";
  if (!/^[!-~]+$/.test(credential)) return invalid;
  try {
    const response = await fetch("/sign-in", { method: "POST", headers: { authorization: `Bearer ${credential}` } });
    if (!response.ok) return response.status === 401 ? invalid : (await response.json()).error.message;
    if (!isLink && (await response.json()).actor === "node-token") sessionStorage.setItem("token", credential);
  } catch {
    return "The node is not responding.";
  }
  location.reload();
  return "";
}

function showSignOut(actor) {
  if (!actor || $("sign-out")) return;
  const button = make("button", { id: "sign-out", type: "button", class: "quiet", title: `Signed in as ${actor}` }, "Sign out");
  button.addEventListener("click", () => {
    sessionStorage.removeItem("token");
    void fetch("/sign-out", { method: "POST" }).finally(() => location.reload());
  });
  $("theme").before(button);
}

// Use the code of a sign-in link, and keep it out of the browser's history.
async function followLink() {
  const code = /^#sign-in=(.+)/.exec(location.hash)?.[1];
  if (!code) return checkSession();
  history.replaceState(null, "", location.pathname);
  if (!(await signIn(code, { isLink: true }))) return;
  await checkSession();
  if ($("sign-in")) setText($("sign-in-error"), "This link was already used, or has expired.");
}

addEventListener("hashchange", () => location.hash.startsWith("#sign-in=") && void followLink());
void followLink();
