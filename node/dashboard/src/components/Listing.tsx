// A heading and a table of resources, with loading, empty and error states.

import { Card, Stack } from '@mantine/core'
import type { LucideIcon } from 'lucide-react'
import type { ReactNode } from 'react'

import { DataTable, type DataTableProps } from './DataTable'
import { ErrorAlert } from './feedback'
import { EmptyState, Heading, type HeadingProps, Loading } from './layout'

export type { Column } from './DataTable'

interface ListingProps<T> extends HeadingProps, Omit<DataTableProps<T>, 'rows'> {
  /** The text to show when the list is empty. */
  emptyMessage: ReactNode
  EmptyIcon?: LucideIcon
  rows: T[] | undefined
  error: unknown
  /** Content between the heading and the table. */
  children?: ReactNode
}

export function Listing<T>({ title, order, description, actions, emptyMessage, EmptyIcon, rows, error, children, ...tableProps }: ListingProps<T>): ReactNode {
  return (
    <Stack>
      <Heading title={title} order={order} description={description} actions={actions} />
      <ErrorAlert error={error} />
      {children}
      {rows?.length ? (
        <DataTable title={title} rows={rows} {...tableProps} />
      ) : rows ? (
        <Card>
          <EmptyState Icon={EmptyIcon}>{emptyMessage}</EmptyState>
        </Card>
      ) : (
        !error && <Loading />
      )}
    </Stack>
  )
}
