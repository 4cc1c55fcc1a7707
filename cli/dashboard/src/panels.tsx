import { Bars } from "./bars";
import { firstFew } from "./rotations";
import type { View } from "./view";

export function Raft({ raft, old }: { raft: View["raft"]; old: boolean }) {
  return (
    <section aria-label="Raft">
      <h2>
        Raft <small>term {raft.term}</small>
      </h2>
      <table>
        <tbody>
          {raft.managers.map(({ id, name, status, lag }) => (
            <tr key={id} class={status}>
              <th scope="row">{name}</th>
              <td>{status === "leader" ? (old ? "was leader" : "leader") : status === "reachable" ? "follower" : "unreachable"}</td>
              <td class="number muted">
                {status === "leader" ? `entry ${raft.applied}` : lag === null ? "" : lag ? `${lag} behind` : "up to date"}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      {raft.managers.length > 0 && !raft.leader && <p class="broken">No leader: no changes are possible.</p>}
    </section>
  );
}

export function Gossip({ gossip }: { gossip: View["gossip"] }) {
  const { workers, alive, others } = gossip;
  return (
    <section aria-label="Gossip">
      <h2>Gossip</h2>
      {workers > 0 && (
        <p>
          {workers === 1
            ? "There is only one worker."
            : alive === workers
              ? `All ${workers} workers see each other.`
              : `${alive} of ${workers} workers ${alive === 1 ? "is" : "are"} seen by all.`}
        </p>
      )}
      <table>
        <tbody>
          {others.slice(0, 6).map(({ id, name, state, seen_by, error }) => (
            <tr key={id} class={state === "alive" ? "" : "unreachable"}>
              <th scope="row">{name}</th>
              <td>{state}</td>
              <td class="number muted" title={error}>
                seen by {seen_by}
              </td>
            </tr>
          ))}
        </tbody>
      </table>
      {others.length > 6 && <p class="none">also {firstFew(others.slice(6).map(({ name }) => name), 12)}</p>}
    </section>
  );
}

const BARS = 40;

export function Gauges({ gauges: { at, gauges } }: { gauges: View["gauges"] }) {
  const minutes = at.length > 1 ? Math.max(1, Math.round((at.at(-1)! - at[0]!) / 60)) : 0;
  return (
    <section aria-label="Drops and failures">
      <h2>
        Drops and failures {minutes > 0 && <small>last {minutes === 1 ? "minute" : `${minutes} minutes`}</small>}
      </h2>
      <table class="gauges">
        <tbody>
          {gauges.map(({ name, grown }) => {
            const sum = grown.reduce((a, b) => a + b, 0);
            return (
              <tr key={name} class={sum ? "some" : ""}>
                <th scope="row">{name}</th>
                <td>
                  <Bars sums={buckets(at, grown)} />
                </td>
                <td class="number">{sum.toLocaleString("en")}</td>
              </tr>
            );
          })}
        </tbody>
      </table>
    </section>
  );
}

/** Sum unevenly spaced samples into equal time buckets. */
function buckets(at: number[], grown: number[]): number[] {
  const [first = 0, last = 0] = [at[0], at.at(-1)];
  const sums = new Array<number>(BARS).fill(0);
  grown.forEach((value, i) => {
    sums[Math.floor(((at[i]! - first) / Math.max(last - first, 60)) * (BARS - 1))]! += value;
  });
  return sums;
}
