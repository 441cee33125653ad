import type { EgressEvent } from '../../../api/client'

export interface EventGroup extends EgressEvent {
  key: string
  count: number
}

export function formatDestination({ method, host, address, port, path }: EgressEvent): string {
  return `${method ? `${method} ` : ''}${host ?? address ?? ''}${port ? `:${port}` : ''}${path ?? ''}`
}

/** Merges repeated events, newest group first. A repeat does not move its row, so buttons stay under the pointer. */
export function groupEvents(events: EgressEvent[]): EventGroup[] {
  const groups = new Map<string, EventGroup>()
  for (const event of events) {
    const key = [event.action, event.protocol, formatDestination(event), event.source, event.rule].join(' ')
    groups.set(key, { ...event, key, count: (groups.get(key)?.count ?? 0) + 1 })
  }
  return [...groups.values()].reverse()
}

/** Returns the narrowest rule target that allows a denied event, if the sandbox's own settings can allow it. */
export function getAllowTarget({ action, source, host, address, method, path }: EgressEvent): string | undefined {
  if (action !== 'deny' || (source !== 'sandbox' && source !== 'allowlist')) return undefined
  if (!host || host === address) return address ? `${address}/32` : undefined
  // The sandbox chooses these strings, so they must not be read as wildcards or lists.
  if (!/^[\w.-]+$/.test(host)) return undefined
  if (!method || source === 'allowlist') return host
  return /^[A-Z]+$/.test(method) && path && /^\/[\w.~@:+=/-]*$/.test(path) ? `${method} ${host}${path.replace(/(.)\/$/, '$1')}` : undefined
}
