import { useState } from "preact/hooks";
import { Bars } from "./bars";
import { useClock } from "./clock";
import { Close } from "./details";
import { Log } from "./log";
import { rough, firstFew } from "./rotations";
import { nameOf } from "./search";
import { brief, reason, restarted } from "./services";
import type { Service, TaskProblem, View } from "./view";

/** Maximum number of tasks listed. */
const MAX_SHOWN = 60;

/** The detail pane of a service: its problems, settings, tasks and logs. */
export function ServiceDetails({ service, view, close }: { service: Service; view: View; close: () => void }) {
  const { name, mode, replicas, state, crash, completed, update, hints, problems, restarts } = service;
  const [asked, read] = useState<{ task: string; name: string }>();
  // Until the user chooses a log, show that of the last crash.
  const crashed = crash ? problems.find(({ ended, message }) => ended && message === crash) : undefined;
  const log = asked ?? { task: crashed?.task ?? "", name: nameOf({ service: name, slot: crashed?.slot ?? 0 }) };
  const why = state === "ok" ? "" : reason(service);
  const tasks = view.nodes.flatMap((node) =>
    node.tasks.filter((task) => task.service === name).map((task) => ({ ...task, node: node.name })),
  );
  return (
    <section class="details" aria-label={name} tabIndex={-1}>
      <h2>
        <Close close={close} />
        {name}
        <small>
          {mode}, {replicas}
          {completed && ", completed"}
        </small>
      </h2>
      {why && <p class={state}>{why}</p>}
      {update && update !== why && <p class="muted">{update}</p>}
      {hints.map((hint) => (
        <p key={hint} class="warning">
          {hint}
        </p>
      ))}
      <Facts service={service} view={view} />
      {restarts.length > 0 && (
        <p class="restarts">
          <Bars sums={restarts} /> {restarted(restarts)}
        </p>
      )}
      {problems.length > 0 && (
        <ul class="problems" aria-label="Blocked and ended tasks">
          {problems.map((problem, i) => (
            <li key={problem.task}>
              <ProblemLine problem={problem} service={name} ahead={view.ahead} log={log.task} read={read} />
              {problem.message !== (problems[i - 1]?.message ?? why) && <p>{problem.message}</p>}
            </li>
          ))}
        </ul>
      )}
      <ul class="tasks" aria-label="Tasks">
        {tasks.slice(0, MAX_SHOWN).map((task) => (
          <li key={task.id}>
            <button
              type="button"
              class={task.state === "Running" ? "" : "changing"}
              aria-pressed={task.id === log.task}
              onClick={() => read(task.id === log.task ? { task: "", name: "" } : { task: task.id, name: nameOf(task) })}
            >
              {nameOf(task)}
              <small>{task.state === "Running" ? task.node : task.state.toLowerCase()}</small>
            </button>
          </li>
        ))}
      </ul>
      {tasks.length > MAX_SHOWN && <p class="none">and {tasks.length - MAX_SHOWN} more tasks</p>}
      {log.task && <Log {...log} />}
    </section>
  );
}

function Facts({ service: { image, ports, networks }, view }: { service: Service; view: View }) {
  const names = new Map(view.networks.map(({ id, name }) => [id, name]));
  const facts: [string, string][] = [
    ["Image", brief(image)],
    ["Ports", firstFew(ports, 12)],
    ["Networks", firstFew(networks.map((id) => names.get(id) ?? id), 12)],
  ];
  return (
    <table>
      <tbody>
        {facts.map(
          ([what, value]) =>
            value && (
              <tr key={what}>
                <th scope="row" class="muted">
                  {what}
                </th>
                <td>{value}</td>
              </tr>
            ),
        )}
      </tbody>
    </table>
  );
}

interface ItemProps {
  problem: TaskProblem;
  service: string;
  ahead: number;
  log: string;
  read: (log: { task: string; name: string }) => void;
}

function ProblemLine({ problem, service, ahead, log, read }: ItemProps) {
  const now = useClock(ahead);
  const { task, slot, node, state, ended, at } = problem;
  const name = nameOf({ service, slot });
  return (
    <>
      <b>{name}</b>
      {node && ` on ${node}`} <small>{`${state.toLowerCase()} ${ended ? "" : "for "}${rough(now - at)}${ended ? " ago" : ""}`}</small>{" "}
      {node && (
        <button type="button" aria-pressed={task === log} onClick={() => read(task === log ? { task: "", name: "" } : { task, name })}>
          Log
        </button>
      )}
    </>
  );
}
