// Search by name.

import type { Task, View } from "./view";

/** A search result. For a task, `id` is its node and `task` is its ID. */
export interface Match {
  kind: "service" | "node" | "network";
  id: string;
  task?: string;
}

export function nameOf({ service, slot }: Pick<Task, "service" | "slot">): string {
  return slot ? `${service}.${slot}` : service;
}

export function has(name: string, query: string): boolean {
  return name.toLowerCase().includes(query.toLowerCase());
}

/** Return the matching objects, exact matches first. Tasks are searched only if nothing else matches. */
export function matches(view: View, query: string): Match[] {
  if (!query) return [];
  const named = [
    ...view.services.map(({ id, name }) => ({ kind: "service" as const, id, name })),
    ...view.nodes.map(({ id, name }) => ({ kind: "node" as const, id, name })),
    ...view.networks.map(({ id, name }) => ({ kind: "network" as const, id, name })),
  ].filter(({ name }) => has(name, query));
  const found = named.length ? named : tasks(view, query);
  const exact = ({ name }: { name: string }) => Number(name.toLowerCase() === query.toLowerCase());
  return found.sort((a, b) => exact(b) - exact(a));
}

function tasks(view: View, query: string) {
  return view.nodes.flatMap(({ id, tasks }) =>
    tasks
      .map((task) => ({ kind: "node" as const, id, task: task.id, name: nameOf(task) }))
      .filter(({ name }) => has(name, query)),
  );
}
