// Send submits its arguments to the worker as a job, follows the job, and prints the result.
package main

import (
	"cmp"
	"context"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	"example.com/meshq-go-example/sidecar"
)

func main() {
	if err := run(context.Background(), os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, texts []string) error {
	client, err := sidecar.NewClientWithResponses(cmp.Or(os.Getenv("MESHQ_URL"), "http://localhost:3600"))
	if err != nil {
		return err
	}
	asJob := sidecar.CallPostParams{Prefer: new("respond-async")}
	sent, err := client.CallPostWithResponse(ctx, "worker@1/words/count", &asJob, texts)
	if err != nil {
		return err
	}
	if sent.JSON202 == nil {
		return fmt.Errorf("the job was rejected: %s", sent.Body)
	}
	if err := follow(ctx, client, sent.JSON202.Id); err != nil {
		return err
	}
	result, err := client.GetJobResultWithResponse(ctx, sent.JSON202.Id, nil)
	if err != nil {
		return err
	}
	if result.StatusCode() != http.StatusOK {
		return fmt.Errorf("%s: %s", result.Status(), result.Body)
	}
	fmt.Printf("%s\n", result.Body)
	return nil
}

// follow prints the job's progress until it has finished. The sidecar holds each request until the job changes.
func follow(ctx context.Context, client *sidecar.ClientWithResponses, id string) error {
	params := sidecar.GetJobParams{Prefer: new("wait=30"), Index: new("0")}
	for {
		response, err := client.GetJobWithResponse(ctx, id, &params)
		if err != nil {
			return err
		}
		job := response.JSON200
		if job == nil {
			return fmt.Errorf("cannot read the job: %s", response.Body)
		}
		if job.Progress != nil && job.Progress.Message != nil {
			fmt.Printf("%s: %s\n", job.State, *job.Progress.Message)
		}
		switch job.State {
		case sidecar.JobStateSucceeded, sidecar.JobStateFailed, sidecar.JobStateCancelled:
			return nil
		}
		if response.Headers200.PreferenceApplied == nil { // the sidecar cannot hold requests at the moment
			time.Sleep(time.Second)
		}
		params.Index = response.Headers200.MeshqIndex
	}
}
