"""The path under which pickles and task queues may have recorded the database's errors."""

from multiraft.database_errors import *  # noqa: F403
