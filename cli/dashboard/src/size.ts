import { useEffect, useRef, useState } from "preact/hooks";

/** Return a ref for an element, and that element's current size. */
export function useSize() {
  const area = useRef<HTMLDivElement>(null);
  const [size, set] = useState({ width: 800, height: 560 });
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => {
      if (entry) set({ width: entry.contentRect.width, height: entry.contentRect.height });
    });
    if (area.current) observer.observe(area.current);
    return () => observer.disconnect();
  }, []);
  return [area, size] as const;
}
