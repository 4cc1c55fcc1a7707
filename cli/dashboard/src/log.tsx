import { useEffect, useLayoutEffect, useRef, useState } from "preact/hooks";
import { fetchJson } from "./stream";

interface Tail {
  lines: string[];
  why: string;
}

const PAUSE_MS = 3_000;
const IDLE = 10;

/** A task's last log lines. Polls while visible, and less often if requests are slow. */
export function Log({ task, name }: { task: string; name: string }) {
  const [tail, show] = useState<Tail>();
  const pane = useRef<HTMLPreElement>(null);
  useEffect(() => {
    let [over, timer] = [false, 0];
    const read = async () => {
      const began = Date.now();
      const found = await fetchJson<Tail>(`log?task=${encodeURIComponent(task)}`).catch(
        (error: Error): Tail => ({ lines: [], why: error.message }),
      );
      if (over) return;
      show((known) => (found.lines.length || !known ? found : { ...known, why: found.why }));
      timer = window.setTimeout(read, Math.max(PAUSE_MS, IDLE * (Date.now() - began)));
    };
    show(undefined);
    void read();
    return () => {
      over = true;
      clearTimeout(timer);
    };
  }, [task]);
  const text = tail?.lines.join("\n");
  useLayoutEffect(() => pane.current?.scrollTo(0, pane.current.scrollHeight), [text]);
  return (
    <div class="log" data-log={name}>
      <h3>
        Last lines of {name} <small>{task}</small>
      </h3>
      {text && (
        <pre ref={pane} tabIndex={0}>
          {text}
        </pre>
      )}
      {!text && <p class="none">{tail ? tail.why || "No output." : "Loading…"}</p>}
      {text && tail?.why && <p class="broken">{tail.why}</p>}
    </div>
  );
}
