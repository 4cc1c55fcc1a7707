import type { Host } from "./view";

/** Usage above this fraction is highlighted. */
const HIGH = 0.9;

/** The CPU, memory and disk usage of a node's host. */
export function Usage({ host }: { host: Host | undefined }) {
  if (!host) return null;
  const { cpu, memory, memory_total, disk, disk_total } = host;
  return (
    <table class="use">
      <tbody>
        <Line what="CPU" share={cpu} text={cpu === null ? "…" : `${Math.round(100 * cpu)} %`} />
        <Line what="Memory" share={memory / memory_total} text={of(memory, memory_total)} />
        {disk_total > 0 && <Line what="Disk" share={disk / disk_total} text={of(disk, disk_total)} />}
      </tbody>
    </table>
  );
}

function Line({ what, share, text }: { what: string; share: number | null; text: string }) {
  return (
    <tr class={share !== null && share > HIGH ? "warning" : ""}>
      <th scope="row">{what}</th>
      <td>
        <span class="bar">
          <span style={{ width: `${100 * (share ?? 0)}%` }} />
        </span>
      </td>
      <td class="number">{text}</td>
    </tr>
  );
}

/** Format used and total bytes as `3.1 of 7.8 GiB`. */
function of(part: number, whole: number): string {
  const units = ["KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(units.length, Math.max(1, Math.floor(Math.log2(whole) / 10)));
  const [some, all] = [part, whole].map((bytes) => bytes / 1024 ** power);
  const digits = all! < 100 ? 1 : 0;
  return `${some!.toFixed(digits)} of ${all!.toFixed(digits)} ${units[power - 1]}`;
}
