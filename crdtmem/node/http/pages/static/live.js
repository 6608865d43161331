// Fetches the page again, and replaces the sections that changed. Focus and scroll position stay.
const stale = document.getElementById("stale");

async function renew() {
  const began = performance.now();
  if (!document.hidden && getSelection().isCollapsed) {
    try {
      const headers = {Accept: "text/html"}, signal = AbortSignal.timeout(10000);
      const answer = await fetch(location.origin + location.pathname + location.search, {headers, signal});
      if (!answer.ok) throw new Error(answer.status);
      const page = new DOMParser().parseFromString(await answer.text(), "text/html");
      for (const fresh of page.querySelectorAll("[data-live]")) {
        const shown = document.getElementById(fresh.id), focused = document.activeElement;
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
  setTimeout(renew, Math.max(3000, 20 * (performance.now() - began)));
}

setTimeout(renew, 3000);
