// Package sidecar is the generated client of the sidecar's API.
package sidecar

//go:generate go tool oapi-codegen -generate types,client -package sidecar -o client.gen.go ../../../sidecar/meshq_sidecar/api/openapi.json
