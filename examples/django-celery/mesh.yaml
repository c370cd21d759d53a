# yaml-language-server: $schema=../../docs/reference/schemas/mesh.schema.json
mesh: billing
broker: amqp://localhost
registry: embedded

apps:
  - service: billing
    version: 1.0.0
    command: exec gunicorn --bind 127.0.0.1:$PORT --threads 8 --no-control-socket 'django.core.wsgi:get_wsgi_application()'
    port: 8000
    env: {DJANGO_SETTINGS_MODULE: settings}
    sidecar: {appToken: example-only-token, appConcurrency: 8}
    route: {allow: []}       # other services must not call the view
    subscribe:
      - from: {queue: billing}
        path: /tasks/{header:task}
        celery: true
        replies: false       # Celery's own result backend stores the results
