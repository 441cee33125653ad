import { Button, Group, Stack, useMatches } from '@mantine/core'
import { useInfiniteQuery } from '@tanstack/react-query'
import { type ReactNode, useState } from 'react'

import { api, bodyOf, isForbidden } from '../../api/client'
import { organizationId } from '../../api/organization'
import { Listing } from '../../components/Listing'
import { Failed } from '../../components/feedback'
import { COLUMNS, FEW_COLUMNS } from './columns'
import { type Filter, Filters } from './Filters'

const PAGE = 50

export function AuditLog(): ReactNode {
  const [filter, setFilter] = useState<Filter>({ targetType: '', action: '' })
  const isNarrow = useMatches({ base: true, md: false }, { getInitialValueInEffect: false })
  const pages = useInfiniteQuery({
    queryKey: ['audit', filter],
    initialPageParam: undefined as string | undefined,
    queryFn: async ({ pageParam }) => {
      const query = { limit: PAGE, nextToken: pageParam, targetType: filter.targetType || undefined, action: filter.action || undefined }
      return bodyOf(api.GET('/audit/organizations/{organizationId}', { params: { path: { organizationId: await organizationId() }, query } }))
    },
    getNextPageParam: (page) => page.nextToken ?? undefined,
    // Refetching would reload every page and move the reader's position.
    refetchInterval: ({ state }) => (state.data && state.data.pages.length > 1 ? false : 15_000),
  })
  return (
    <Stack>
      <Listing
        title="Audit log"
        empty={filter.targetType || filter.action ? 'No matching entries.' : 'No entries yet. Changes made through the API appear here.'}
        rows={pages.data?.pages.flatMap((page) => page.items)}
        error={pages.isFetchNextPageError ? null : pages.error}
        columns={isNarrow ? FEW_COLUMNS : COLUMNS}
        phoneLayout="columns"
        idOf={(row) => row.id}
      >
        {isForbidden(pages.error) ? null : <Filters filter={filter} onChange={setFilter} />}
      </Listing>
      <Failed error={pages.isFetchNextPageError ? pages.error : null} />
      {pages.hasNextPage ? (
        <Group>
          {/* A disabled button would lose keyboard focus while loading. */}
          <Button variant="default" onClick={() => void pages.fetchNextPage()}>
            {pages.isFetchingNextPage ? 'Loading…' : 'Load older'}
          </Button>
        </Group>
      ) : null}
    </Stack>
  )
}
