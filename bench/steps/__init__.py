"""Jobs with steps, against DBOS on PostgreSQL and against Restate."""
