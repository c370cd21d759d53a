"""Acceptance tests on a real Kubernetes cluster (`make test-kubernetes`). CONTRIBUTING.md explains how to run them.

Each module uses one installation, and every namespace enforces the `restricted` Pod Security Standard. The tests cover
these operator scenarios:

test_bundled_servers.py
    check-before     test_pre_install_check_passes_on_empty_cluster
    install          test_three_commands_lead_from_empty_cluster_to_first_call
                     test_access_policy_file_works_beside_controller
    broker-memory    test_broker_memory_alarm_is_below_container_limit
    encryption       test_bundled_servers_accept_only_tls
    operate          test_cli_needs_only_kubeconfig
                     test_dashboard_needs_only_kubeconfig
                     test_check_fails_for_ready_pod_without_credentials
    call             test_injected_pod_calls_through_mesh_and_stays_reachable_by_its_service
                     test_unmodified_helm_create_chart_receives_calls
    bystander        test_database_in_labelled_namespace_starts_and_accepts_connections
    batch            test_job_that_calls_at_startup_gets_responses_and_completes
    liveness         test_sidecar_does_not_delay_restart_after_failed_liveness_probe
    isolation        test_allow_list_closes_the_app_port_unless_another_network_policy_applies
                     test_oversized_input_from_one_tenant_restarts_nothing
                     test_gateway_may_read_secrets_only_in_the_listed_namespace
    scale-direct     test_mesh_service_scales_to_zero_and_call_scales_it_up
    scale-hpa        test_hpa_adds_replica_for_backlog
    gateway          test_gateway_serves_ingress_and_http_route_during_its_rollout
                     test_gateway_serves_direct_protected_and_async_routes_on_one_host
    rollout          test_app_rollout_and_pod_deletion_fail_no_call
    drain            test_node_drain_fails_no_call
    broker-restart   test_broker_rollout_fails_no_call
                     test_server_rollouts_that_replace_certificate_and_ca_fail_no_call
    redis-away       test_redis_outage_fails_no_call_even_from_new_pod
    node-lost        test_node_loss_loses_nothing_and_recovers_within_15_seconds
    uninstall        test_uninstall_leaves_working_cluster

test_capture.py
    names            all its tests, some of which lift the `restricted` standard for the init container

test_dev_profile.py
    install          test_dev_profile_carries_calls_and_check_reports_no_replication

test_external_servers.py
    own-servers      test_policy_credentials_carry_calls_without_warnings
    call             test_network_policy_blocks_requests_that_bypass_mesh
    broker-away      test_broker_outage_leaves_pods_in_their_services

test_flagger.py
    canary           test_flagger_promotes_good_release_and_rolls_back_bad_one

test_helm.py
    helm-install     test_helm_install_spreads_replicas_over_unevenly_filled_nodes
    spread           test_helm_install_spreads_replicas_over_unevenly_filled_nodes
    helm-upgrade     test_helm_upgrade_fails_no_call_and_keeps_generated_secrets
    uninstall        test_helm_uninstall_leaves_working_cluster

The remaining tests cover the access and route policies of a MeshService, and namespaces.
"""
