// Reads a page again from time to time, and replaces what has changed. Without it, the pages work as they are.
"use strict";

const refresh = () => Number(document.body.dataset.refresh) * 1000;
let timer;

// Parts of a page have an id. One that has the focus, or a form that was begun, is left as it is.
function replace(from) {
  document.title = from.title;
  const known = document.querySelectorAll("main > [id], #top, #foot");
  const fresh = from.querySelectorAll("main > [id], #top, #foot");
  if ([...known].map((part) => part.id).join() !== [...fresh].map((part) => part.id).join()) {
    if (!document.querySelector("main form :focus")) whole(from);
    return;
  }
  fresh.forEach((part, index) => {
    const old = known[index];
    const isUsed = old.contains(document.activeElement) || old.querySelector("form[data-begun]");
    if (!isUsed && old.outerHTML !== part.outerHTML) old.replaceWith(document.importNode(part, true));
  });
  document.body.dataset.refresh = from.body.dataset.refresh ?? "";
}

// Not by loading it: the server may start again at any moment, and a browser that finds no page does not look again.
function whole(from) {
  document.title = from.title;
  document.body.replaceWith(document.importNode(from.body, true));
  const first = document.querySelector("[autofocus]") ?? document.querySelector("main");
  if (first.matches("main")) first.tabIndex = -1;
  first.focus({ preventScroll: true });
}

function lost(is) {
  const note = document.querySelector(".lost");
  if (!note || note.hidden === !is) return;
  const at = document.querySelector("#read-at")?.textContent;
  note.textContent = `No connection since ${at}. What you see is from then; the page tries again.`;
  note.hidden = !is;
}

async function read(order) {
  try {
    const answer = await fetch(location.href, { ...order, signal: AbortSignal.timeout(15000) });
    const from = new DOMParser().parseFromString(await answer.text(), "text/html");
    // A server that starts has no pages yet.
    if (answer.status !== 403 && !from.querySelector("#top")) throw new Error(answer.statusText);
    if (order && answer.redirected) history.replaceState(null, "", answer.url);
    if (order || answer.status === 403) whole(from);
    else replace(from);
    lost(false);
  } catch {
    lost(true);
  }
  plan();
}

function plan() {
  clearTimeout(timer);
  if (refresh() > 0) timer = setTimeout(() => (document.hidden ? plan() : read()), refresh());
}

document.addEventListener("visibilitychange", () => { if (!document.hidden && refresh() > 0) read(); });
document.addEventListener("input", (event) => {
  event.target.form?.setAttribute("data-begun", "");
  // Typing into the field next to a radio button selects that button.
  const radio = event.target.closest("label")?.querySelector("[type=radio]");
  if (radio) radio.checked = true;
});
document.addEventListener("click", async (event) => {
  const button = event.target.closest(".copy");
  if (!button) return;
  const command = button.previousElementSibling;
  // If the browser denies access to the clipboard, the command is at least selected.
  getSelection().selectAllChildren(command);
  const isCopied = await navigator.clipboard?.writeText(command.textContent).then(() => true, () => false);
  button.textContent = isCopied || document.execCommand("copy") ? "Copied" : "Selected";
  setTimeout(() => { button.textContent = "Copy"; button.blur(); }, 2000);
});
document.documentElement.classList.add("scripted");
document.addEventListener("submit", (event) => {
  const form = event.target;
  // A second click must not order something twice.
  const isSent = form.hasAttribute("data-sent");
  form.setAttribute("data-sent", "");
  const restarts = form.hasAttribute("data-restarts");
  if (isSent || restarts) event.preventDefault();
  if (isSent || !restarts) return;
  const fields = new URLSearchParams(new FormData(form));
  if (event.submitter?.name) fields.append(event.submitter.name, event.submitter.value);
  // The server starts again for it, maybe before the browser has the page that follows.
  history.pushState(null, "", form.getAttribute("action"));
  document.body.dataset.refresh = "1";
  document.activeElement?.blur();
  read({ method: "POST", body: fields });
});
// The browser shows a page again as it was left.
addEventListener("pageshow", (event) => { if (event.persisted) location.reload(); });
addEventListener("popstate", () => location.reload());
plan();
