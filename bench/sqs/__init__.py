"""The rate of the SQS API, against ElasticMQ and against Sprawl's HTTP API."""
