// The server's time. It is `ahead` seconds ahead of the browser's.

import { useEffect, useState } from "preact/hooks";

const LONGEST_TIMER_MS = 2 ** 31 - 1;

const serverTime = (ahead: number) => Date.now() / 1000 + ahead;

/** Return the server's Unix time. Re-renders every second. */
export function useClock(ahead: number): number {
  const [, tick] = useState(0);
  useEffect(() => {
    const timer = setInterval(() => tick((count) => count + 1), 1000);
    return () => clearInterval(timer);
  }, []);
  return serverTime(ahead);
}

/** Report whether the server's time has reached `at`. Re-renders when it does. */
export function usePassed(at: number, ahead: number): boolean {
  const [, tick] = useState(0);
  const left = at - serverTime(ahead);
  useEffect(() => {
    if (left <= 0) return;
    const timer = setTimeout(() => tick((count) => count + 1), Math.min(left * 1000, LONGEST_TIMER_MS));
    return () => clearTimeout(timer);
  });
  return left <= 0;
}
