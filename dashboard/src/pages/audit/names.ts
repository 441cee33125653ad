// Resolves the IDs in audit entries to the names that the other pages show.

import { type QueryClient, useQuery } from '@tanstack/react-query'

import { type AuditEntry, api, bodyOf } from '../../api/client'
import { CLUSTER } from '../../api/cluster'
import { organizations } from '../../api/organization'
import { KEYS, MEMBERS, REGISTRIES, ROLES, SECRETS, SNAPSHOTS, VOLUMES } from '../../api/queries'
import { isUuid } from '../../format'

const CACHED = { staleTime: 60_000, refetchInterval: false, retry: false } as const

type Lookup = (client: QueryClient, id: string) => Promise<{ id: string; name: string }[]>

const LOOKUPS: Record<string, Lookup> = {
  sandbox: async (_, id) => (await bodyOf(api.GET('/sandbox', { params: { query: isUuid(id) ? { id } : { name: id, sort: 'name', order: 'asc', limit: 1 } } }))).items,
  snapshot: (client) => client.fetchQuery(SNAPSHOTS),
  volume: (client) => client.fetchQuery(VOLUMES),
  secret: (client) => client.fetchQuery(SECRETS),
  docker_registry: (client) => client.fetchQuery(REGISTRIES),
  runner: async (client) => (await client.fetchQuery(CLUSTER)).nodes,
  organization: organizations,
  organization_role: (client) => client.fetchQuery(ROLES),
  organization_user: async (client) => (await client.fetchQuery(MEMBERS)).map(({ userId, name }) => ({ id: userId, name })),
}

/** Returns nothing if the resource was deleted or the user may not list it. */
export function useTargetName(kind: string, idOrName: string): string | null | undefined {
  return useQuery({
    queryKey: ['audit-target', kind, idOrName],
    queryFn: async ({ client }) => (await LOOKUPS[kind]?.(client, idOrName))?.find(({ id, name }) => idOrName === id || idOrName === name)?.name ?? null,
    ...CACHED,
  }).data
}

/** An entry records only the last characters of a key, so the name is returned only if a single key matches. */
export function useKeyName({ actorId, actorApiKeySuffix: suffix, createdAt }: AuditEntry): string | undefined {
  const { data: keys = [] } = useQuery({ ...KEYS, ...CACHED, enabled: Boolean(suffix) })
  const matches = keys.filter((key) => suffix && key.userId === actorId && key.value.endsWith(suffix) && key.createdAt <= createdAt)
  return matches.length === 1 ? matches[0]?.name : undefined
}
