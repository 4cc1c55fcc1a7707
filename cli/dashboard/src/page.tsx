import { render } from "preact";
import { useEffect, useMemo, useRef, useState } from "preact/hooks";
import { Centre } from "./centre";
import { NodeDetails } from "./details";
import { Flows } from "./flows";
import { isLarge, ServiceMap } from "./map";
import { Networks } from "./networks";
import { Gauges, Gossip, Raft } from "./panels";
import { Remarks, Verdict } from "./remarks";
import { Rotations, Unencrypted } from "./rotations";
import { type Match, matches } from "./search";
import { ServiceDetails } from "./service";
import { Services } from "./services";
import { type Contact, follow } from "./stream";
import { Topology } from "./topology";
import { EMPTY_VIEW, type View } from "./view";

const CONTACT_LABELS: Record<Contact, string> = {
  connecting: "Connecting",
  live: "Live",
  lost: "Disconnected: is `swarmnet dashboard` still running?",
  "expired": "This URL has expired. Open the one that `swarmnet dashboard` printed.",
};

function Page() {
  const [{ view, contact }, show] = useState({ view: EMPTY_VIEW, contact: "connecting" as Contact });
  const [chosen, choose] = useState<Match>();
  const [network, chooseNetwork] = useState("");
  const [prefersNodes, preferNodes] = useState(false);
  const [query, setQuery] = useState("");
  const search = useRef<HTMLInputElement>(null);
  const found = useMemo(() => matches(view, query), [view.services, view.nodes, view.networks, query]);
  useEffect(() => void follow(location.hash.slice(1), (view, contact) => show({ view, contact })), []);
  const leave = () => {
    setQuery("");
    choose(undefined);
  };
  useEffect(() => {
    const press = (event: KeyboardEvent) => {
      const typing = event.target instanceof HTMLInputElement;
      if (event.key === "/" && !typing) {
        event.preventDefault();
        search.current?.select();
      }
      if (event.key === "Escape") {
        leave();
        if (!typing && !chosen) chooseNetwork("");
      }
    };
    addEventListener("keydown", press);
    return () => removeEventListener("keydown", press);
  }, [chosen]);
  /** Open a search match. A single match opens automatically; Enter opens the first of several. */
  const open = (match: Match | undefined) => {
    if (match?.kind === "network") chooseNetwork(match.id);
    else if (match) choose(match);
  };
  const only = found.length === 1 ? found[0] : undefined;
  const shown = chosen ?? (only?.kind === "network" ? undefined : only);
  const filter = only?.kind === "network" ? only.id : network;
  const chooser = (kind: Match["kind"]) => (id: string) => choose(id ? { kind, id } : undefined);
  const id = (kind: Match["kind"]) => (shown?.kind === kind ? shown.id : "");
  const service = view.services.find((each) => each.id === id("service"));
  const selected = view.networks.find((each) => each.id === filter);
  const graph = view.graphs.find((each) => each.network === selected?.id);
  const mapped = graph?.edges.length && !prefersNodes ? graph : undefined;
  const unencrypted = selected?.encrypted === false;
  useEffect(() => preferNodes(false), [filter]);
  return (
    <div class={`page ${["lost", "expired"].includes(contact) ? "stale" : ""}`}>
      <header>
        <h1>swarmnet</h1>
        <Verdict remarks={view.remarks} known={view.nodes.length > 0} />
        <form
          class="search"
          role="search"
          onSubmit={(event) => {
            event.preventDefault();
            open(found[0]);
          }}
        >
          <input
            ref={search}
            type="search"
            value={query}
            onInput={(event) => {
              setQuery(event.currentTarget.value);
              choose(undefined);
            }}
            placeholder="Find by name"
            aria-label="Find a service, node, task or network"
            aria-keyshortcuts="/"
          />
          <output>{query && (found.length || "no match")}</output>
        </form>
        <p class={`contact ${contact === "live" ? "ok" : contact === "connecting" ? "" : "broken"}`} role="status">
          {CONTACT_LABELS[contact]}
        </p>
      </header>
      <Remarks remarks={view.remarks} />
      <main class={mapped && isLarge(mapped) && !shown ? "wide" : ""}>
        <div class="lists">
          <Services view={view} query={query} chosen={id("service")} choose={chooser("service")} />
          <Networks view={view} query={query} chosen={filter} choose={chooseNetwork} />
        </div>
        <Centre network={selected} graph={graph} showsNodes={!mapped} showNodes={preferNodes}>
          {mapped ? (
            <ServiceMap
              key={mapped.network}
              graph={mapped}
              services={view.services}
              query={only?.kind === "network" ? "" : query}
              chosen={id("service")}
              choose={chooser("service")}
            />
          ) : (
            <Topology
              view={view}
              query={query}
              network={filter}
              service={service?.name ?? ""}
              chosen={id("node")}
              choose={chooser("node")}
            />
          )}
        </Centre>
        <aside>
          <Details match={shown} view={view} close={leave} />
          {graph && <Flows graph={graph} service={service?.name ?? ""} />}
          {unencrypted ? (
            <Unencrypted name={selected.name} />
          ) : (
            <Rotations rotations={view.rotations} networks={view.networks} now={view.now} network={filter} />
          )}
          <Raft raft={view.raft} />
          <Gossip gossip={view.gossip} />
          {!unencrypted && <Gauges gauges={view.gauges} />}
        </aside>
      </main>
    </div>
  );
}

function Details({ match, view, close }: { match: Match | undefined; view: View; close: () => void }) {
  const service = view.services.find(({ id }) => id === match?.id);
  const node = view.nodes.find(({ id }) => id === match?.id);
  if (service) return <ServiceDetails key={service.id} service={service} view={view} close={close} />;
  if (node) return <NodeDetails key={`${node.id} ${match?.task}`} node={node} task={match?.task ?? ""} view={view} close={close} />;
  return null;
}

render(<Page />, document.body);
