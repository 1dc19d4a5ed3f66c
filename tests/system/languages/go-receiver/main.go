// Reads a request as JSON, and prints what go-playground/webhooks makes of it.
package main

import (
	"encoding/json"
	"fmt"
	"net/http/httptest"
	"os"
	"strings"

	"github.com/go-playground/webhooks/v6/gitea"
	"github.com/go-playground/webhooks/v6/gitlab"
)

func main() {
	var given struct {
		Product, Secret, Method, Body string
		Headers                       map[string]string
	}
	if err := json.NewDecoder(os.Stdin).Decode(&given); err != nil {
		panic(err)
	}
	request := httptest.NewRequest(given.Method, "/", strings.NewReader(given.Body))
	for name, value := range given.Headers {
		request.Header.Set(name, value)
	}
	var payload any
	var err error
	if given.Product == "Gitea" {
		hook, _ := gitea.New(gitea.Options.Secret(given.Secret))
		payload, err = hook.Parse(request, gitea.PushEvent)
	} else {
		hook, _ := gitlab.New(gitlab.Options.Secret(given.Secret))
		payload, err = hook.Parse(request, gitlab.PushEvents)
	}
	fmt.Printf("%T %v", payload, err)
}
