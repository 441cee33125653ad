import { ActionIcon, type ActionIconProps } from '@mantine/core'
import type { LucideIcon } from 'lucide-react'
import type { ComponentProps, ReactNode } from 'react'

type Props = { label: string; Icon: LucideIcon } & ActionIconProps & ComponentProps<'button'>

export function IconButton({ label, Icon, ...props }: Props): ReactNode {
  return (
    <ActionIcon aria-label={label} title={label} {...props}>
      <Icon size={16} />
    </ActionIcon>
  )
}
