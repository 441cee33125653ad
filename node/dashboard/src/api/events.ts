// Invalidates queries when the node reports that a sandbox or snapshot has changed.

import { useQueryClient } from '@tanstack/react-query'
import { useEffect } from 'react'
import { io } from 'socket.io-client'

import { getSelectedOrganizationId, getToken } from '../session'

const SANDBOX_EVENTS = ['sandbox.state.updated', 'sandbox.created']
const SNAPSHOT_EVENTS = ['snapshot.created', 'snapshot.state.updated', 'snapshot.removed']

/** Events within this interval cause a single refetch. */
const BATCH_WINDOW_MS = 250
/** The minimum pause between refetches, because a large organization produces events constantly. */
const REFETCH_COOLDOWN_MS = 750

const sleep = (ms: number): Promise<void> => new Promise((resolve) => setTimeout(resolve, ms))

export function useLiveUpdates(): void {
  const queryClient = useQueryClient()
  useEffect(() => {
    const organizationId = getSelectedOrganizationId()
    const socket = io({
      path: '/api/socket.io/',
      transports: ['websocket'],
      query: organizationId ? { organizationId } : {},
      // Get the credential for each connection, because the previous one may have expired.
      auth: (callback) => {
        getToken().then(
          (token) => callback({ token }),
          () => callback({}),
        )
      },
    })
    let isUnmounted = false
    const staleKeys = new Set<string>()
    const refetchingKeys = new Set<string>()
    const refetchWhileStale = async (key: string): Promise<void> => {
      refetchingKeys.add(key)
      while (staleKeys.has(key) && !isUnmounted) {
        await sleep(BATCH_WINDOW_MS)
        staleKeys.delete(key)
        // An in-flight fetch may predate the event, so refetch after it. If it were cancelled, a slow fetch might never finish.
        if (queryClient.isFetching({ queryKey: [key] })) staleKeys.add(key)
        await queryClient.invalidateQueries({ queryKey: [key] }, { cancelRefetch: false })
        await sleep(REFETCH_COOLDOWN_MS)
      }
      refetchingKeys.delete(key)
    }
    const markStale = (key: string): void => {
      staleKeys.add(key)
      if (!refetchingKeys.has(key)) void refetchWhileStale(key)
    }
    for (const event of SANDBOX_EVENTS) socket.on(event, () => markStale('sandboxes'))
    for (const event of SNAPSHOT_EVENTS) socket.on(event, () => markStale('snapshots'))
    return () => {
      socket.close()
      isUnmounted = true
    }
  }, [queryClient])
}
