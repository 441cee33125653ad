import { Button, Group, Stack, useMatches } from '@mantine/core'
import { useInfiniteQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { api, isForbidden, unwrap } from '../../api/client'
import { getOrganizationId } from '../../api/organization'
import { Listing } from '../../components/Listing'
import { ErrorAlert } from '../../components/feedback'
import { COLUMNS, COMPACT_COLUMNS } from './columns'
import { type Filter, Filters } from './Filters'

const PAGE_SIZE = 50

export function AuditLog(): ReactNode {
  const [filter, setFilter] = useState<Filter>({ targetType: '', action: '' })
  const isNarrow = useMatches({ base: true, md: false }, { getInitialValueInEffect: false })
  const auditLog = useInfiniteQuery({
    queryKey: ['audit', filter],
    initialPageParam: undefined as string | undefined,
    queryFn: async ({ pageParam }) => {
      const query = { limit: PAGE_SIZE, nextToken: pageParam, targetType: filter.targetType || undefined, action: filter.action || undefined }
      return unwrap(api.GET('/audit/organizations/{organizationId}', { params: { path: { organizationId: await getOrganizationId() }, query } }))
    },
    getNextPageParam: (page) => page.nextToken ?? undefined,
    // Refetching would reload every page and move the reader's position.
    refetchInterval: ({ state }) => (state.data && state.data.pages.length > 1 ? false : 15_000),
  })
  return (
    <Stack>
      <Listing
        title="Audit log"
        emptyMessage={filter.targetType || filter.action ? 'No matching entries.' : 'No entries yet. Changes made through the API appear here.'}
        rows={auditLog.data?.pages.flatMap((page) => page.items)}
        error={auditLog.isFetchNextPageError ? null : auditLog.error}
        columns={isNarrow ? COMPACT_COLUMNS : COLUMNS}
        phoneLayout="columns"
        getRowKey={(row) => row.id}
      >
        {isForbidden(auditLog.error) ? null : <Filters filter={filter} onChange={setFilter} />}
      </Listing>
      <ErrorAlert error={auditLog.isFetchNextPageError ? auditLog.error : null} />
      {auditLog.hasNextPage ? (
        <Group>
          {/* A disabled button would lose keyboard focus while loading. */}
          <Button variant="default" onClick={() => void auditLog.fetchNextPage()}>
            {auditLog.isFetchingNextPage ? 'Loading…' : 'Load older'}
          </Button>
        </Group>
      ) : null}
    </Stack>
  )
}
