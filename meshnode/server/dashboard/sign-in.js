// Sign-in for nodes that require a credential for some or all reads. The node sets a read-only session cookie,
// so other scripts fetch as usual, and the credential itself is not stored.
"use strict";

// Show the sign-in form if the node rejects this browser, or a sign-out button if it has a session.
async function checkSession() {
  try {
    const response = await fetch("/sign-in");
    if (response.status === 401) showSignIn();
    if (!response.ok) return;
    const session = await response.json();
    if (session.hides_local_runs) offerSignIn();
    showSignOut(session.actor);
  } catch {
    // Each page reports an unreachable node itself.
  }
}

function offerSignIn() {
  const title = "Sign in with the node's token to also see this machine's runs from outside the mesh";
  const button = make("button", { id: "offer-sign-in", type: "button", class: "quiet", title }, "Sign in");
  button.addEventListener("click", () => showSignIn({ isOptional: true }));
  $("theme").before(button);
}

function showSignIn({ isOptional = false } = {}) {
  if ($("sign-in")) return;
  const field = make("input", { id: "sign-in-key", type: "password", autocomplete: "current-password", required: "" });
  const error = make("p", { id: "sign-in-error", class: "error", role: "alert" });
  const form = make("form", {},
    make("h3", { id: "sign-in-title" }, "Sign in"),
    make("label", {}, "API key or token ", field),
    make("p", { class: "aside" }, "Use a personal API key with read access, or the token that ", make("code", {}, "meshnode dashboard --token"), " prints. With ", make("code", {}, "--sign-in"), ", it prints a link instead."),
    error,
    make("div", { class: "buttons" }, make("button", { type: "submit" }, "Sign in")));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    setText(error, await signIn(field.value.trim()));
  });
  const dialog = make("dialog", { id: "sign-in", "aria-labelledby": "sign-in-title" }, form);
  dialog.addEventListener("close", () => (isOptional ? dialog.remove() : dialog.showModal()));
  if (!isOptional) for (const content of document.querySelectorAll("main, footer, .where, #trouble, #link, #sign-out")) content.style.display = "none";
  document.body.append(dialog);
  dialog.showModal();
}

// Start a session and reload the page. Returns the error message, if any.
async function signIn(credential) {
  const invalid = "This key or token is invalid, expired or revoked.";
  if (!/^[!-~]+$/.test(credential)) return invalid;
  try {
    const response = await fetch("/sign-in", { method: "POST", headers: { authorization: `Bearer ${credential}` } });
    if (!response.ok) return response.status === 401 ? invalid : (await response.json()).error.message;
  } catch {
    return "The node is not responding.";
  }
  location.reload();
  return "";
}

function showSignOut(actor) {
  if (!actor || $("sign-out")) return;
  const button = make("button", { id: "sign-out", type: "button", class: "quiet", title: `Signed in as ${actor}` }, "Sign out");
  button.addEventListener("click", () => fetch("/sign-out", { method: "POST" }).finally(() => location.reload()));
  $("theme").before(button);
}

// Use the code of a sign-in link, and keep it out of the browser's history.
async function followLink() {
  const code = /^#sign-in=(.+)/.exec(location.hash)?.[1];
  if (!code) return checkSession();
  history.replaceState(null, "", location.pathname);
  if (!(await signIn(code))) return;
  await checkSession();
  if ($("sign-in")) setText($("sign-in-error"), "This link was already used, or has expired.");
}

addEventListener("hashchange", () => location.hash.startsWith("#sign-in=") && void followLink());
void followLink();
