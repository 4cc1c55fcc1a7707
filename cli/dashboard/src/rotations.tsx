import { useClock } from "./clock";
import type { Network, Rotation } from "./view";

const STEPS = ["prepare", "switch", "retire"] as const;
const MEANING = {
  prepare: "Every node installs the new key.",
  switch: "Every node sends with the new key.",
  retire: "The old key is still accepted, then deleted.",
};
const EPOCH_COLOURS = { ok: "in use", changing: "rotating", broken: "broken", unknown: "unknown" };
const MAX_SHOWN = 6;

interface Props {
  rotations: Rotation[];
  networks: Network[];
  ahead: number;
  network: string;
}

export function Rotations({ rotations, networks, ahead, network }: Props) {
  const clock = useClock(ahead);
  const rotating = rotations.filter(({ phase }) => phase !== "stable");
  const stable = rotations.filter(({ phase }) => phase === "stable");
  stable.sort((a, b) => Number(b.id === network) - Number(a.id === network));
  // The gossip key protects no traffic of tasks, so it never gets the large countdown.
  const encrypted = new Set(networks.filter((each) => each.encrypted).map(({ id }) => id));
  const next = stable.find(({ id }) => encrypted.has(id));
  return (
    <section aria-label="Keys">
      <h2>Keys</h2>
      {!encrypted.size && rotations.length > 0 && (
        <p class="countdown">No network is encrypted. The gossip key protects only messages between nodes.</p>
      )}
      {rotating.slice(0, MAX_SHOWN).map((each) => (
        <ActiveRotation key={each.id} rotation={each} clock={clock} />
      ))}
      {rotating.length > MAX_SHOWN && <p class="none">and {rotating.length - MAX_SHOWN} more are rotating</p>}
      {!rotating.length && next && (
        <p class="countdown">
          <time>{span(next.due_at - clock)}</time> until the next rotation, of {next.name}
        </p>
      )}
      <table>
        <tbody>
          {stable.slice(0, MAX_SHOWN).map(({ id, name, epoch, due_at, holders }) => (
            <tr key={id} data-scope={name}>
              <th scope="row">{name}</th>
              <td>
                <span class="epoch">{epoch}</span>
              </td>
              <td class="muted">
                {holders} {holders === 1 ? "node" : "nodes"}
              </td>
              <td class="number muted">{span(due_at - clock)}</td>
            </tr>
          ))}
        </tbody>
      </table>
      {stable.length > MAX_SHOWN && <p class="none">and {stable.length - MAX_SHOWN} more, later</p>}
      {rotations.length > 0 && <EpochLegend />}
    </section>
  );
}

function EpochLegend() {
  return (
    <p class="legend epochs">
      <span>A key's number, its epoch, rises at each rotation.</span>
      {Object.entries(EPOCH_COLOURS).map(([state, meaning]) => (
        <span key={state}>
          <i class={`epoch ${state}`} /> {meaning}
        </span>
      ))}
    </p>
  );
}

/** The panel that replaces the keys while an unencrypted network is selected. */
export function Unencrypted({ name }: { name: string }) {
  return (
    <section class="unencrypted" aria-label="Not encrypted">
      <h2>Not encrypted</h2>
      <p>Anyone on the path between the nodes can read and forge the traffic of {name}.</p>
    </section>
  );
}

function ActiveRotation({ rotation, clock }: { rotation: Rotation; clock: number }) {
  const { name, epoch, coming, phase, reason, waiting_for, fenced_at } = rotation;
  const at = STEPS.indexOf(phase as (typeof STEPS)[number]);
  return (
    <article class="rotation" data-scope={name} data-phase={phase}>
      <h3>
        {name} <span class="epoch changing">{coming ? `${epoch} → ${coming}` : epoch}</span>
        <small>{reason}</small>
      </h3>
      <ol>
        {STEPS.map((step, i) => (
          <li key={step} class={i < at ? "done" : i === at ? "now" : ""} aria-current={i === at ? "step" : undefined}>
            {step}
          </li>
        ))}
      </ol>
      <p>
        {waiting_for.length ? (
          <>
            Waiting for <b class="stragglers">{firstFew(waiting_for)}</b>
            {fenced_at > 0 && <>, skipped in {span(fenced_at - clock)}</>}
          </>
        ) : (
          MEANING[phase as (typeof STEPS)[number]]
        )}
      </p>
    </article>
  );
}

export function firstFew(names: readonly string[], most = 8): string {
  const more = names.length - most;
  return more > 0 ? `${names.slice(0, most).join(", ")} and ${more} more` : names.join(", ");
}

/** Format a countdown: `2 d 3 h`, `11:42:07` or `4:05`. */
export function span(seconds: number): string {
  const left = Math.max(0, Math.round(seconds));
  const [days, hours] = [Math.floor(left / 86400), Math.floor(left / 3600) % 24];
  const rest = [Math.floor(left / 60) % 60, left % 60].map((part) => String(part).padStart(2, "0"));
  if (days) return `${days} d ${hours} h`;
  return hours ? `${hours}:${rest.join(":")}` : `${Number(rest[0])}:${rest[1]}`;
}

/** Format a duration in its largest unit: `3 s`, `12 min`, `5 h` or `2 d`. */
export function rough(seconds: number): string {
  const units: [string, number][] = [["d", 86400], ["h", 3600], ["min", 60]];
  const [unit, size] = units.find(([, size]) => seconds >= size) ?? ["s", 1];
  return `${Math.max(0, Math.floor(seconds / size))} ${unit}`;
}
