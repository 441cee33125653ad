// Resolves the IDs in audit entries to the names that the other pages show.

import { type QueryClient, useQuery } from '@tanstack/react-query'

import { type AuditEntry, api, unwrap } from '../../api/client'
import { clusterQuery } from '../../api/cluster'
import { fetchOrganizations } from '../../api/organization'
import { apiKeysQuery, membersQuery, registriesQuery, rolesQuery, secretsQuery, snapshotsQuery, volumesQuery } from '../../api/queries'
import { isUuid } from '../../format'

const CACHE_OPTIONS = { staleTime: 60_000, refetchInterval: false, retry: false } as const

type Lookup = (client: QueryClient, id: string) => Promise<{ id: string; name: string }[]>

const LOOKUPS: Record<string, Lookup> = {
  sandbox: async (_, id) => (await unwrap(api.GET('/sandbox', { params: { query: isUuid(id) ? { id } : { name: id, sort: 'name', order: 'asc', limit: 1 } } }))).items,
  snapshot: async (client, id) => (await client.fetchQuery(snapshotsQuery(isUuid(id) ? '' : id))).items,
  volume: (client) => client.fetchQuery(volumesQuery),
  secret: (client) => client.fetchQuery(secretsQuery),
  docker_registry: (client) => client.fetchQuery(registriesQuery),
  runner: async (client) => (await client.fetchQuery(clusterQuery)).nodes,
  organization: fetchOrganizations,
  organization_role: (client) => client.fetchQuery(rolesQuery),
  organization_user: async (client) => (await client.fetchQuery(membersQuery)).map(({ userId, name }) => ({ id: userId, name })),
}

/** Looks up a resource's name. There is no name if the resource was deleted or the user may not list it. */
export function useTargetName(targetType: string, idOrName: string): string | null | undefined {
  return useQuery({
    queryKey: ['audit-target', targetType, idOrName],
    queryFn: async ({ client }) => (await LOOKUPS[targetType]?.(client, idOrName))?.find(({ id, name }) => idOrName === id || idOrName === name)?.name ?? null,
    ...CACHE_OPTIONS,
  }).data
}

/** An entry records only the last characters of a key, so the name is returned only if a single key matches. */
export function useKeyName({ actorId, actorApiKeySuffix: suffix, createdAt }: AuditEntry): string | undefined {
  const { data: keys = [] } = useQuery({ ...apiKeysQuery, ...CACHE_OPTIONS, enabled: Boolean(suffix) })
  const matches = keys.filter((key) => suffix && key.userId === actorId && key.value.endsWith(suffix) && key.createdAt <= createdAt)
  return matches.length === 1 ? matches[0]?.name : undefined
}
