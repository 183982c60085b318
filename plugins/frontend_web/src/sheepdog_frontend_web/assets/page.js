// Keeps an open page up to date. The sheep sends each part anew that has changed; without this script the page is as it
// was when it was loaded, and everything else works the same.
"use strict";
{
  const SILENCE_MS = 12000; // the sheep says something more often than that
  const AGAIN_MS = 3000;
  const lost = document.getElementById("lost");
  let source = null;
  let heard = Date.now();
  let lookedAway = false;

  const show = (id, html) => {
    const part = document.getElementById(id);
    if (!part) return;
    const focused = part.contains(document.activeElement) ? document.activeElement : null;
    const place = focused ? [...part.querySelectorAll("a, button")].indexOf(focused) : -1;
    if (document.getSelection().toString() && part.contains(document.getSelection().anchorNode)) return; // being copied
    part.innerHTML = html;
    if (place >= 0) {
      const same = [...part.querySelectorAll("a, button")];
      (same.find((link) => link.href && link.href === focused.href) || same[place] || part).focus();
    }
    const verdict = part.querySelector("[data-title]");
    if (verdict && !document.title.startsWith(`${verdict.dataset.title} `)) {
      document.title = `${verdict.dataset.title} · Sheepdog`;
      document.getElementById("told").textContent = verdict.querySelector("strong").textContent; // for screen readers
    }
  };

  const close = () => {
    if (source) source.close();
    source = null;
  };

  const open = () => {
    close();
    source = new EventSource(document.body.dataset.live);
    source.onmessage = (event) => {
      heard = Date.now();
      lost.hidden = true;
      for (const [id, html] of Object.entries(JSON.parse(event.data))) show(id, html);
    };
  };

  const look = () => {
    if (document.hidden) {
      lookedAway = true; // browsers have few connections for each site, and others may want them
      close();
      return;
    }
    if (lookedAway) heard = Date.now();
    lookedAway = false;
    const silent = Date.now() - heard > SILENCE_MS;
    if (silent || (source && source.readyState === EventSource.CLOSED)) {
      if (lost.hidden) {
        const since = new Date(heard).toLocaleTimeString();
        lost.textContent = `This sheep has not answered since ${since}. The page shows the state at that time and keeps retrying.`;
        lost.hidden = false;
      }
      close();
    }
    if (!source) open();
  };

  open();
  setInterval(look, AGAIN_MS);
  document.addEventListener("visibilitychange", look);
}
