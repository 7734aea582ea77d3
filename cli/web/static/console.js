// Refreshes pages, and shows times in the reader's zone. Everything works without it.

const EVERY_MS = 5000;
const TIMEOUT_MS = 15000;
const live = document.getElementById("live");
const said = document.getElementById("said");

function localise(root) {
  const today = new Date().toDateString();
  for (const time of root.querySelectorAll("time[datetime]")) {
    const at = new Date(time.dateTime);
    const clock = at.toLocaleTimeString([], { hour12: false });
    const day = at.toLocaleDateString([], { year: "numeric", month: "short", day: "numeric" });
    time.textContent = at.toDateString() === today ? clock : `${day}, ${clock}`;
  }
}

// --- refreshing ------------------------------------------------------------------------------

const keyOf = (node) => node.dataset?.key ?? node.id ?? "";

// Makes an element like another one, and leaves alone what is like it already: focus, selection
// and what the reader has opened stay.
function follow(old, fresh) {
  if (old.nodeType !== fresh.nodeType || old.nodeName !== fresh.nodeName || keyOf(old) !== keyOf(fresh)) {
    old.replaceWith(fresh);
    return;
  }
  if (old.nodeName === "FORM") return; // keep what the reader has typed
  if (old.id === "result") return; // the server sends an action's result only once
  if (old.nodeType !== Node.ELEMENT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  const kept = old.dataset.keep;
  for (const { name, value } of [...fresh.attributes])
    if (name !== kept && old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const { name } of [...old.attributes])
    if (name !== kept && !fresh.hasAttribute(name)) old.removeAttribute(name);
  const keyed = new Map([...old.children].filter((child) => child.dataset.key).map((child) => [child.dataset.key, child]));
  let at = old.firstChild;
  for (const child of [...fresh.childNodes]) {
    const same = child.dataset?.key ? keyed.get(child.dataset.key) : undefined;
    if (same && same !== at) old.insertBefore(same, at);
    else if (!at) {
      old.append(child);
      continue;
    }
    const next = same ? same.nextSibling : at.nextSibling;
    follow(same ?? at, child);
    at = next;
  }
  while (at) {
    const next = at.nextSibling;
    at.remove();
    at = next;
  }
}

let loadedAt = new Date();

// Shows whether the page is current. `failure` says why it is not.
function showState(failure = "") {
  const isOn = live.ariaPressed === "true";
  const isDown = Boolean(failure || document.querySelector("main [data-down]"));
  live.querySelector("span").textContent = !isOn ? "Paused" : isDown ? "Offline" : "Live";
  live.classList.toggle("down", isDown);
  document.body.classList.toggle("stale", Boolean(failure));
  const clock = loadedAt.toLocaleTimeString([], { hour12: false });
  const text = failure && `${failure}. This page shows the state at ${clock}.`;
  if (said.textContent !== text) said.textContent = text;
}

async function refresh() {
  if (document.hidden || live.ariaPressed !== "true") return;
  let answer, page;
  try {
    const signal = AbortSignal.timeout(TIMEOUT_MS);
    answer = await fetch(location.href, { headers: { "x-refresh": "1" }, signal });
    page = new DOMParser().parseFromString(await answer.text(), "text/html");
  } catch {
    showState("The console does not answer");
    return;
  }
  if (answer.headers.has("x-log-in")) {
    location.reload();
  } else if (!answer.ok) {
    showState(page.getElementById("verdict")?.textContent ?? `Error ${answer.status}`);
  } else {
    const verdict = document.getElementById("verdict")?.textContent;
    const main = page.getElementById("main");
    localise(main);
    follow(document.getElementById("main"), main);
    loadedAt = new Date();
    showState();
    const news = document.getElementById("verdict")?.textContent;
    if (news !== verdict) said.textContent = news; // for screen readers
  }
}

// --- actions ---------------------------------------------------------------------------------

// A preview describes the values that it was made for. The server checks that as well.
document.querySelector("form.action")?.addEventListener("input", ({ target }) => {
  if (target.name !== "confirm") document.querySelector(".effects")?.remove();
});

// --- times to fill in ------------------------------------------------------------------------

// The server reads and writes UTC, people their own zone.
const shifted = (value, sign) => {
  const at = new Date(`${value}Z`);
  if (!value || Number.isNaN(at.getTime())) return "";
  const there = new Date(sign > 0 ? value : at);
  const minutes = there.getTimezoneOffset() * sign;
  return new Date(at.getTime() + minutes * 60_000).toISOString().slice(0, 19);
};
for (const field of document.querySelectorAll("input[data-utc]")) {
  field.value = shifted(field.value, -1);
  field.form.addEventListener("formdata", ({ formData }) =>
    formData.set(field.name, shifted(field.value, 1)));
}

localise(document);
if (live) {
  live.hidden = false;
  showState();
  const everyMs = Number(document.querySelector("[data-every-ms]")?.dataset.everyMs ?? EVERY_MS);
  live.addEventListener("click", () => {
    const isOn = live.ariaPressed !== "true";
    live.ariaPressed = String(isOn);
    if (!document.body.classList.contains("stale")) showState();
    if (isOn) refresh();
  });
  (async () => {
    for (;;) {
      await new Promise((done) => setTimeout(done, everyMs));
      await refresh();
    }
  })();
  document.addEventListener("visibilitychange", refresh);
}

// --- keyboard --------------------------------------------------------------------------------

document.addEventListener("keydown", (event) => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.target.closest("input, textarea, select")) return;
  const field = document.querySelector(".search input");
  if (!field) return;
  event.preventDefault();
  field.focus();
  field.select();
});
