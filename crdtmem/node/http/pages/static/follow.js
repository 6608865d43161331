// Waits for the next events of a stream, and puts them at the top of the list.
const list = document.getElementById("events"), stale = document.getElementById("stale");
const kept = Number(list.dataset.kept), paused = document.getElementById("paused");
const pause = (ms) => new Promise((done) => setTimeout(done, ms));

async function follow() {
  const began = performance.now();
  try {
    const answer = await fetch(location.origin + list.dataset.next, {headers: {Accept: "text/html"}});
    if (answer.status === 410) location.reload();
    if (!answer.ok) throw new Error(answer.status);
    const page = new DOMParser().parseFromString(await answer.text(), "text/html");
    const fresh = page.getElementById("events");
    while (paused.checked) await pause(200);
    list.dataset.next = fresh.dataset.next;
    list.prepend(...fresh.children);
    while (list.children.length > kept) list.lastElementChild.remove();
    stale.hidden = true;
  } catch {
    stale.hidden = false;
    await pause(3000);
  }
  // A busy stream gets two requests a second.
  setTimeout(follow, 500 - (performance.now() - began));
}

paused.parentElement.hidden = false;
follow();
