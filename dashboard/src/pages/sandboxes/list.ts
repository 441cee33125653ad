// Fetches the sandboxes that match a filter. The server does the filtering and sorting.

import { type SandboxListItem, api } from '../../api/client'

export interface Filter {
  name: string
  /** `name=value`, or only a name while the user is still typing. */
  label: string
  states: string[]
  region: string
  order: keyof typeof ORDERS
}

export const ORDERS = {
  'newest first': { sort: 'createdAt', order: 'desc' },
  'oldest first': { sort: 'createdAt', order: 'asc' },
  'by name': { sort: 'name', order: 'asc' },
  'last used first': { sort: 'lastActivityAt', order: 'desc' },
}

export const NO_FILTER: Filter = { name: '', label: '', states: [], region: '', order: 'newest first' }

/** The server's maximum page size. */
const LIMIT_MAX = 200

export interface Page {
  items: SandboxListItem[]
  nextCursor?: string
  /** The unreachable regions. */
  silent?: string
}

export async function pageOf(filter: Filter, cursor: string | undefined, limit: number): Promise<Page> {
  const [label = '', ...value] = filter.label.split('=')
  const query = {
    ...ORDERS[filter.order],
    limit,
    cursor,
    name: filter.name || undefined,
    labels: label ? JSON.stringify({ [label]: value.join('=') }) : undefined,
    states: filter.states.length ? filter.states : undefined,
    regionIds: filter.region ? [filter.region] : undefined,
  }
  const { data, response } = await api.GET('/sandbox', { params: { query } })
  const silent = response.headers.get('x-atoll-unreachable-regions') ?? undefined
  return { items: data?.items ?? [], nextCursor: data?.nextCursor ?? undefined, silent }
}

/** Fetches all matches, newest first. That order is stable during paging and excludes sandboxes created meanwhile. */
export async function allOf(filter: Filter): Promise<SandboxListItem[]> {
  const all: SandboxListItem[] = []
  let cursor: string | undefined
  do {
    const page = await pageOf({ ...filter, order: 'newest first' }, cursor, LIMIT_MAX)
    all.push(...page.items)
    cursor = page.nextCursor
  } while (cursor)
  return all
}
