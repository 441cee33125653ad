// The current user, their API key and their permissions.

import { type UseQueryResult, useQuery } from '@tanstack/react-query'

import { getApiKey } from '../session'
import { type ApiKey, type User, api, fetchWithAuth, isForbidden, unwrap } from './client'
import { membersQuery } from './queries'

export function useCurrentUser(): UseQueryResult<User> {
  return useQuery({ queryKey: ['me'], queryFn: () => unwrap(api.GET('/users/me')), refetchInterval: false })
}

/** Fetches the current API key's details, if the user logged in with a key. */
export function useCurrentApiKey(): UseQueryResult<ApiKey> {
  return useQuery({ queryKey: ['keys', 'current'], queryFn: () => unwrap(api.GET('/api-keys/current')), enabled: getApiKey() !== null })
}

/** Returns the user's permissions, or `null` (unrestricted) for an owner and for an SSO user who may not read their own roles. */
async function fetchEffectivePermissions(): Promise<string[] | null> {
  if (getApiKey()) {
    // Only the v2 API applies the user's roles to the key's permissions.
    const key = (await (await fetchWithAuth('/api/v2/api-keys/current')).json()) as { project_permissions: string[] }
    return key.project_permissions
  }
  try {
    const [user, members] = await Promise.all([unwrap(api.GET('/users/me')), membersQuery.queryFn()])
    const member = members.find(({ userId }) => userId === user.id)
    return member && member.role !== 'owner' ? member.assignedRoles.flatMap((role) => role.permissions) : null
  } catch (error) {
    if (isForbidden(error)) return null
    throw error
  }
}

/** Returns a predicate for skipping requests that would be forbidden. It is false while the permissions load. */
export function usePermissions(): (permission: string) => boolean {
  const { data } = useQuery({ queryKey: ['permissions'], queryFn: fetchEffectivePermissions, staleTime: 60_000, refetchInterval: 60_000 })
  return (permission) => data === null || (data?.includes(permission) ?? false)
}
