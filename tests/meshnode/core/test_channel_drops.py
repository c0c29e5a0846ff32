from meshnode.core.channel_drops import lost_messages


def test_only_overload_and_faults_count_as_losses():
    assert lost_messages({"dropped": {"untold": 13, "superseded": 40, "overflow": 2, "malformed": 1}}) == 3
    assert lost_messages({}) == 0
