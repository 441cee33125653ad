// Fetches the sandboxes that match a filter. The server does the filtering and sorting.

import { type SandboxListItem, api } from '../../api/client'

export interface Filter {
  name: string
  /** `name=value`, or only a name while the user is still typing. */
  label: string
  states: string[]
  region: string
  order: keyof typeof SORT_ORDERS
}

export const SORT_ORDERS = {
  'newest first': { sort: 'createdAt', order: 'desc' },
  'oldest first': { sort: 'createdAt', order: 'asc' },
  'by name': { sort: 'name', order: 'asc' },
  'last used first': { sort: 'lastActivityAt', order: 'desc' },
}

export const DEFAULT_FILTER: Filter = { name: '', label: '', states: [], region: '', order: 'newest first' }

/** The server's maximum page size. */
const MAX_PAGE_SIZE = 200

export interface Page {
  items: SandboxListItem[]
  nextCursor?: string
  /** The regions that did not respond. Their sandboxes are missing from `items`. */
  unreachableRegions?: string
}

export async function fetchSandboxPage(filter: Filter, cursor: string | undefined, limit: number): Promise<Page> {
  const [label = '', ...value] = filter.label.split('=')
  const query = {
    ...SORT_ORDERS[filter.order],
    limit,
    cursor,
    partial: true,
    name: filter.name || undefined,
    labels: label ? JSON.stringify({ [label]: value.join('=') }) : undefined,
    states: filter.states.length ? filter.states : undefined,
    regionIds: filter.region ? [filter.region] : undefined,
  }
  const { data, response } = await api.GET('/sandbox', { params: { query } })
  const unreachableRegions = response.headers.get('x-atoll-unreachable-regions') ?? undefined
  return { items: data?.items ?? [], nextCursor: data?.nextCursor ?? undefined, unreachableRegions }
}

/** Fetches all matches, newest first. That order is stable during paging and excludes sandboxes created meanwhile. */
export async function fetchAllSandboxes(filter: Filter): Promise<SandboxListItem[]> {
  const sandboxes: SandboxListItem[] = []
  let cursor: string | undefined
  do {
    const page = await fetchSandboxPage({ ...filter, order: 'newest first' }, cursor, MAX_PAGE_SIZE)
    sandboxes.push(...page.items)
    cursor = page.nextCursor
  } while (cursor)
  return sandboxes
}

/** No event reports that a sandbox has become unresponsive, so sandboxes are polled more often than other resources. */
export const SANDBOX_POLL_MS = 5_000
