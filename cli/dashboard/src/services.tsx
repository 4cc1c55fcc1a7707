import { Bars } from "./bars";
import { step } from "./keys";
import { firstFew } from "./rotations";
import { has } from "./search";
import type { Service, View } from "./view";

interface Props {
  view: View;
  query: string;
  chosen: string;
  choose: (id: string) => void;
}

/** Maximum number of services listed. Search finds the others. */
const MAX_SHOWN = 100;

/** The list of services, in the server's order: unhealthy ones first. */
export function Services({ view, query, chosen, choose }: Props) {
  const found = view.services.filter(({ name }) => has(name, query));
  const listed = found.length ? found : view.services;
  return (
    <nav aria-label="Services" onKeyDown={step}>
      <h2>
        Services <small>{view.services.length}</small>
      </h2>
      <ul>
        {listed.slice(0, MAX_SHOWN).map((service) => (
          <li key={service.id}>
            <Line service={service} pressed={service.id === chosen} choose={choose} />
          </li>
        ))}
      </ul>
      {listed.length > MAX_SHOWN && <p class="none">and {listed.length - MAX_SHOWN} more; search by name</p>}
      {!view.services.length && view.nodes.length > 0 && (
        <p class="none">
          None yet. Create one with <code>swarmnet service create</code>.
        </p>
      )}
    </nav>
  );
}

interface ItemProps {
  service: Service;
  pressed: boolean;
  choose: (id: string) => void;
}

function Line({ service, pressed, choose }: ItemProps) {
  const { id, name, replicas, image, ports, state, completed, hints, restarts } = service;
  const why = state === "ok" ? hints[0] : reason(service);
  return (
    <button
      type="button"
      class={`item service ${state}`}
      aria-pressed={pressed}
      data-service={name}
      onClick={() => choose(pressed ? "" : id)}
    >
      <b>{name}</b>
      <span class="replicas">{replicas}</span>
      <small title={image}>
        {completed && "completed · "}
        {ports.length > 0 && `${firstFew(ports, 2)} · `}
        {brief(image)}
      </small>
      {restarts.length > 0 && <Bars sums={restarts} title={restarted(restarts)} />}
      {why && <em>{why}</em>}
    </button>
  );
}

/** Return the reason why a service is unhealthy or changing. */
export function reason({ state, crash, update, problems }: Service): string {
  if (crash) return crash;
  const [last] = problems;
  if (last && (state === "broken" || state === "warning")) return last.message || last.state.toLowerCase();
  return update || (state === "changing" ? "tasks are starting" : "");
}

/** Return an image reference without its digest. */
export function brief(image: string): string {
  return image.replace(/@sha256:.*/, "");
}

export function restarted(restarts: readonly number[]): string {
  const sum = restarts.reduce((a, b) => a + b, 0);
  return `${sum} ${sum === 1 ? "restart" : "restarts"} in the last hour`;
}
