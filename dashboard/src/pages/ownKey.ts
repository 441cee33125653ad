import { type UseQueryResult, useQuery } from '@tanstack/react-query'

import { type Key, api, bodyOf } from '../api/client'
import { apiKey } from '../session'

/** Fetches the current API key's details, if the user logged in with a key. */
export function useOwnKey(): UseQueryResult<Key> {
  return useQuery({ queryKey: ['keys', 'current'], queryFn: () => bodyOf(api.GET('/api-keys/current')), enabled: apiKey() !== null })
}
