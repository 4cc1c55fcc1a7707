import { useClock } from "./clock";
import { marked } from "./remarks";
import { rough } from "./rotations";
import type { Contact } from "./stream";
import type { View } from "./view";

/** The header's note on the data: that it is live, or else why it is not. */
export function ContactNote({ contact, view, old }: { contact: Contact; view: View; old: boolean }) {
  const waits = contact === "connecting" || (contact === "live" && !view.freshness.current_at);
  const labels: Record<Contact, string> = {
    connecting: "Connecting",
    live: !old ? "Live" : waits ? "Waiting for the managers" : "No news from the managers",
    lost: "Disconnected: is `swarmnet dashboard` still running?",
    expired: "This URL has expired. Open the one that `swarmnet dashboard` printed.",
  };
  return (
    <p class={`contact ${!old ? "ok" : waits ? "" : "broken"}`} role="status">
      {marked(labels[contact])}
    </p>
  );
}

/** The age of old data, which takes the place of the verdict on health. */
export function Age({ view: { freshness, ahead } }: { view: View }) {
  const clock = useClock(ahead);
  return <p class="age">{freshness.current_at > 0 && `This data is ${rough(clock - freshness.current_at)} old`}</p>;
}

/** Return the view without what only current data can claim: findings about the swarm, and who leads it. */
export function withoutClaims(view: View, contact: Contact): View {
  const isCause = (subject: string) => subject === "dashboard" || (subject === "managers" && !view.raft.leader);
  return {
    ...view,
    remarks: view.remarks.filter(({ subject }) => contact === "live" && isCause(subject)),
    nodes: view.nodes.map((node) => ({ ...node, leads: false })),
  };
}
