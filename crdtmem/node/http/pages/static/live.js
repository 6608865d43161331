// Fetches the page again, and replaces the sections that changed. Focus and scroll position stay.
const stale = document.getElementById("stale");
let waitedMs = 0;

// A page whose read goes on asks to be fetched again. Until then, the last whole one stays a while.
async function finished() {
  for (let tries = 1; ; tries++) {
    const headers = {Accept: "text/html"}, signal = AbortSignal.timeout(10000);
    const answer = await fetch(location.origin + location.pathname + location.search, {headers, signal});
    if (!answer.ok) throw new Error(answer.status);
    const text = await answer.text();
    if (!answer.headers.has("Refresh") || tries === 5) return text;
    await new Promise((done) => setTimeout(done, 1000));
    waitedMs += 1000;
  }
}

async function renew() {
  waitedMs = 0;
  const began = performance.now();
  if (!document.hidden && getSelection().isCollapsed) {
    try {
      const page = new DOMParser().parseFromString(await finished(), "text/html");
      for (const fresh of page.querySelectorAll("[data-live]")) {
        const shown = document.getElementById(fresh.id), focused = document.activeElement;
        // What the visitor has unfolded stays so.
        for (const open of shown.querySelectorAll("details[open][id]")) {
          page.getElementById(open.id)?.setAttribute("open", "");
        }
        if (shown.innerHTML === fresh.innerHTML) continue;
        const link = shown.contains(focused) ? focused.getAttribute("href") : null;
        shown.innerHTML = fresh.innerHTML;
        if (link) shown.querySelector(`[href="${CSS.escape(link)}"]`)?.focus({preventScroll: true});
      }
      stale.hidden = true;
    } catch {
      stale.hidden = false;
    }
  }
  // A slow node gets fewer requests.
  setTimeout(renew, Math.max(3000, 20 * (performance.now() - began - waitedMs) + 5 * waitedMs));
}

setTimeout(renew, 3000);
