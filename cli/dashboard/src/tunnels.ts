// Expansion of meshes (a common state plus exceptions) into individual tunnels.

import type { Mesh, TunnelState } from "./view";

export interface Tunnel {
  network: string;
  a: string;
  b: string;
  epoch: number;
  state: TunnelState;
}

/** States from worst to best. "clear" is last because an unencrypted network is intentional. */
const WORST: readonly TunnelState[] = ["broken", "unknown", "changing", "ok", "clear"];

export function worst(states: Iterable<TunnelState>): TunnelState {
  let found: TunnelState = "clear";
  for (const state of states) if (WORST.indexOf(state) < WORST.indexOf(found)) found = state;
  return found;
}

export function count(meshes: readonly Mesh[]): number {
  return meshes.reduce((sum, { nodes }) => sum + (nodes.length * (nodes.length - 1)) / 2, 0);
}

/** Yield the tunnels of the node `of`, or all tunnels. */
export function* tunnels(meshes: readonly Mesh[], of?: string): Generator<Tunnel> {
  for (const mesh of meshes) {
    const only = of === undefined ? -1 : mesh.nodes.indexOf(of);
    if (of !== undefined && only < 0) continue;
    const others = new Map(mesh.others.map(([i, j, epoch, state]) => [i * mesh.nodes.length + j, { epoch, state }]));
    for (let i = 0; i < mesh.nodes.length; i++) {
      for (let j = i + 1; j < mesh.nodes.length; j++) {
        if (of !== undefined && i !== only && j !== only) continue;
        const { epoch, state } = others.get(i * mesh.nodes.length + j) ?? mesh;
        yield { network: mesh.network, a: mesh.nodes[i]!, b: mesh.nodes[j]!, epoch, state };
      }
    }
  }
}

/** Yield the broken tunnels. */
export function* brokenTunnels(meshes: readonly Mesh[]): Generator<Tunnel> {
  for (const mesh of meshes) {
    if (mesh.state === "broken") yield* tunnels([mesh]);
    else
      for (const [i, j, epoch, state] of mesh.others)
        if (state === "broken") yield { network: mesh.network, a: mesh.nodes[i]!, b: mesh.nodes[j]!, epoch, state };
  }
}
