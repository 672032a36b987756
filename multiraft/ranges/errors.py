"""The path under which pickles and task queues may have recorded the database's errors."""

from multiraft.ranges.model.errors import *  # noqa: F403
