// The current user, their API key and their permissions.

import { type UseQueryResult, useQuery } from '@tanstack/react-query'

import { apiKey } from '../session'
import { type Key, type User, api, bodyOf, isForbidden, request } from './client'
import { MEMBERS } from './queries'

export function useUser(): UseQueryResult<User> {
  return useQuery({ queryKey: ['me'], queryFn: () => bodyOf(api.GET('/users/me')), refetchInterval: false })
}

/** Fetches the current API key's details, if the user logged in with a key. */
export function useOwnKey(): UseQueryResult<Key> {
  return useQuery({ queryKey: ['keys', 'current'], queryFn: () => bodyOf(api.GET('/api-keys/current')), enabled: apiKey() !== null })
}

/** Returns `null` for an owner, and for an SSO user who may not read their own roles. */
async function effectivePermissions(): Promise<string[] | null> {
  if (apiKey()) {
    // Only the v2 API applies the user's roles to the key's permissions.
    const key = (await (await request('/api/v2/api-keys/current')).json()) as { project_permissions: string[] }
    return key.project_permissions
  }
  try {
    const [user, members] = await Promise.all([bodyOf(api.GET('/users/me')), MEMBERS.queryFn()])
    const member = members.find(({ userId }) => userId === user.id)
    return member && member.role !== 'owner' ? member.assignedRoles.flatMap((role) => role.permissions) : null
  } catch (error) {
    if (isForbidden(error)) return null
    throw error
  }
}

/** Returns a predicate for skipping requests that would be forbidden. It is false while the permissions load. */
export function usePermissions(): (permission: string) => boolean {
  const { data } = useQuery({ queryKey: ['permissions'], queryFn: effectivePermissions, staleTime: 60_000, refetchInterval: 60_000 })
  return (permission) => data === null || (data?.includes(permission) ?? false)
}
