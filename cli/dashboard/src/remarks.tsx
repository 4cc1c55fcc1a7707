import type { Remark } from "./view";

const MAX_SHOWN = 3;

/** The overall health, as a count of problems and warnings. */
export function Verdict({ remarks }: { remarks: Remark[] }) {
  const problems = remarks.filter(({ state }) => state === "problem").length;
  const warnings = remarks.filter(({ state }) => state === "warning").length;
  const worst = problems ? "problem" : warnings ? "warning" : "ok";
  const counted = [
    problems && `${problems} ${problems > 1 ? "problems" : "problem"}`,
    warnings && `${warnings} ${warnings > 1 ? "warnings" : "warning"}`,
  ].filter(Boolean);
  return (
    <p class={`verdict ${worst}`} role="status">
      {counted.join(", ") || "Healthy"}
    </p>
  );
}

/** The problems and warnings, worst first, each with its fix. */
export function Remarks({ remarks }: { remarks: Remark[] }) {
  const wrong = remarks
    .filter(({ state }) => state !== "ok")
    .sort((a, b) => Number(b.state === "problem") - Number(a.state === "problem"));
  if (!wrong.length) return null;
  const line = (remark: Remark) => (
    <li key={remark.subject + remark.message} class={remark.state}>
      <b>{remark.subject}</b> {remark.message} {remark.fix && <span class="fix">→ {marked(remark.fix)}</span>}
    </li>
  );
  return (
    <section class="remarks" aria-label="Problems and warnings">
      <ul>{wrong.slice(0, MAX_SHOWN).map(line)}</ul>
      {wrong.length > MAX_SHOWN && (
        <details>
          <summary>{wrong.length - MAX_SHOWN} more</summary>
          <ul>{wrong.slice(MAX_SHOWN).map(line)}</ul>
        </details>
      )}
    </section>
  );
}

/** Render text between backticks as code. */
export function marked(text: string) {
  return text.split("`").map((part, i) => (i % 2 ? <code key={i}>{part}</code> : part));
}
