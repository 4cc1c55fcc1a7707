// The event stream from `swarmnet dashboard`: reads it, reconnects, and assembles the view.

import { EMPTY_VIEW, type View } from "./view";

/** The connection state. "expired" means that the URL's token belongs to an earlier dashboard process. */
export type Contact = "connecting" | "live" | "lost" | "expired";

const SILENCE_MS = 25_000;
const PAUSE_MS = 1_000;

/** Follow the stream, and call `show` at most once per animation frame. */
export async function follow(token: string, show: (view: View, contact: Contact) => void): Promise<void> {
  let view = EMPTY_VIEW;
  let contact: Contact = "connecting";
  let frame = 0;
  const redraw = () => {
    frame ||= requestAnimationFrame(() => {
      frame = 0;
      show(view, contact);
    });
  };
  for (;;) {
    try {
      for await (const [part, value] of events(token)) {
        view = part === "now" ? { ...view, ahead: Number(value) - Date.now() / 1000 } : { ...view, [part]: value };
        contact = "live";
        redraw();
      }
      contact = "lost";
    } catch (error) {
      contact = error instanceof ExpiredToken ? "expired" : "lost";
    }
    redraw();
    if (contact === "expired") return;
    await new Promise((wake) => setTimeout(wake, PAUSE_MS));
  }
}

class ExpiredToken extends Error {}

/** Fetch a JSON resource from the dashboard server. */
export async function fetchJson<T>(path: string): Promise<T> {
  const answer = await fetch(path, { headers: { Authorization: `Bearer ${location.hash.slice(1)}` } });
  if (!answer.ok) throw new Error(await answer.text());
  return answer.json();
}

async function* events(token: string): AsyncGenerator<[string, unknown]> {
  const silence = new AbortController();
  let timer = setTimeout(() => silence.abort(), SILENCE_MS);
  try {
    const answer = await fetch("stream", {
      headers: { Authorization: `Bearer ${token}` },
      signal: silence.signal,
    });
    if (answer.status === 403) throw new ExpiredToken();
    if (!answer.ok || !answer.body) throw new Error(answer.statusText);
    const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
    let text = "";
    for (;;) {
      const { done, value } = await reader.read();
      if (done) return;
      clearTimeout(timer);
      timer = setTimeout(() => silence.abort(), SILENCE_MS);
      const whole = (text + value).split("\n\n");
      text = whole.pop() ?? "";
      for (const event of whole) yield parsed(event);
    }
  } finally {
    clearTimeout(timer);
    silence.abort();
  }
}

function parsed(event: string): [string, unknown] {
  const [name = "", data = ""] = event.split("\n");
  return [name.slice("event: ".length), JSON.parse(data.slice("data: ".length))];
}
