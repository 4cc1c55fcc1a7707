import { render } from "preact";
import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { Centre } from "./centre";
import { usePassed } from "./clock";
import { Age, ContactNote, withoutClaims } from "./contact";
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

function Page() {
  const [{ view: received, contact }, show] = useState({ view: EMPTY_VIEW, contact: "connecting" as Contact });
  const old = usePassed(received.freshness.expires_at, received.ahead) || contact !== "live";
  const view = useMemo(() => (old ? withoutClaims(received, contact) : received), [received, contact, old]);
  const [wanted, want] = useState<Match>();
  const [network, chooseNetwork] = useState("");
  const [prefersNodes, preferNodes] = useState(false);
  const [typed, setQuery] = useState("");
  const query = typed.trim();
  const search = useRef<HTMLInputElement>(null);
  /** The element that gets the focus back when the detail pane closes. */
  const opener = useRef<Element | null>(null);
  const choose = (match: Match | undefined) => {
    if (match) opener.current = document.activeElement;
    want(match);
  };
  // A selected object may have been removed since.
  const chosen = [...view.services, ...view.nodes].some(({ id }) => id === wanted?.id) ? wanted : undefined;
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
    else if (match) choose({ ...match });
  };
  const only = found.length === 1 ? found[0] : undefined;
  const shown = chosen ?? (only?.kind === "network" ? undefined : only);
  const selected = view.networks.find(({ id }) => id === (only?.kind === "network" ? only.id : network));
  const filter = selected?.id ?? "";
  const chooser = (kind: Match["kind"]) => (id: string) => choose(id ? { kind, id } : undefined);
  const id = (kind: Match["kind"]) => (shown?.kind === kind ? shown.id : "");
  const service = view.services.find((each) => each.id === id("service"));
  const graph = view.graphs.find((each) => each.network === selected?.id);
  const mapped = graph?.edges.length && !prefersNodes ? graph : undefined;
  const unencrypted = selected?.encrypted === false;
  useEffect(() => preferNodes(false), [filter]);
  useLayoutEffect(() => {
    if (chosen) document.querySelector<HTMLElement>(".details")?.focus();
  }, [chosen]);
  useLayoutEffect(() => {
    if (shown || !opener.current || document.activeElement !== document.body) return;
    (opener.current.isConnected ? (opener.current as HTMLElement) : search.current)?.focus({ preventScroll: true });
  }, [!shown]);
  return (
    <div class={`page ${old ? "stale" : ""}`}>
      <header>
        <h1>swarmnet</h1>
        {old ? <Age view={view} /> : <Verdict remarks={view.remarks} />}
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
            value={typed}
            onInput={(event) => {
              setQuery(event.currentTarget.value);
              choose(undefined);
              opener.current = event.currentTarget;
            }}
            placeholder="Find by name"
            aria-label="Find a service, node, task or network"
            aria-keyshortcuts="/"
          />
          <output>{query && (found.length || "no match")}</output>
        </form>
        <ContactNote contact={contact} view={view} old={old} />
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
          {graph && <Flows graph={graph} service={service?.name ?? ""} ahead={view.ahead} />}
          {unencrypted ? (
            <Unencrypted name={selected.name} />
          ) : (
            <Rotations rotations={view.rotations} networks={view.networks} ahead={view.ahead} network={filter} />
          )}
          <Raft raft={view.raft} old={old} />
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

// A restarted dashboard's URL differs only in its token, for which a browser loads no page.
addEventListener("hashchange", () => location.reload());
render(<Page />, document.body);
